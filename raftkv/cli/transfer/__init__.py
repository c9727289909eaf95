"""Moves data between raftkv and Redis or Valkey, and compares the two.

`source` connects to the other server.
"""
