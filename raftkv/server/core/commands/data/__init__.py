"""The commands on keys and their values, with one module for each family, such as `strings` or `lists`.

A handler takes the `Keyspace` and the request's arguments, and returns a reply or raises `CommandError`. It
knows nothing of connections or Raft. Each module also has the specs of its commands for the command table.
A handler also lets the exceptions of the Keyspace pass, such as `WrongType` and `TooLarge`. The executor
turns them into error replies.

Start with `on_get` and `on_set` in `strings`. `steps` has what the families share, and explains how a long
read lets other commands run.
"""
