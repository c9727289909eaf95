"""Runs one member of a cluster without its clients. The Redis server and the library both build on it."""
