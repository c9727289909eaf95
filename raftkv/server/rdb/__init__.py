"""Writes all data as an RDB file, which Redis and Valkey load.

`rdb_file` has the format. For SYNC, `exports` makes a checkpoint and starts `child`, a process that writes
the file into a pipe. The handler of SYNC passes these bytes on to the client.
"""
