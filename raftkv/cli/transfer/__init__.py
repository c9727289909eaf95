"""Moves data between raftkv and Redis or Valkey, and compares the two.

`source` connects to the other server. `compare` reads both servers, and `differences` compares one key.
`export` stores an RDB file.
"""
