"""Moves data between raftkv and Redis or Valkey, and compares the two.

`source` connects to the other server. `compare` reads both servers, and `differences` compares one key.
`export` stores an RDB file. `importer` copies data in: `spool` receives it, `server.rdb.file_reader` and
`batches` turn it into commands, `documents` replaces those on JSON, and `target` sends them.
`merge` restores keys into a live cluster instead, as an ordinary client.
"""
