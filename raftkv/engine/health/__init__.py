"""Detects problems with the event loop, the majority and the data of a node."""
