"""The commands on keys and their values, with one module for each family, such as `strings` or `lists`.

A handler takes the `Keyspace` and the request arguments, and returns a reply or raises `CommandError`. It is
independent of connections and Raft. Keyspace exceptions such as `WrongType` and `TooLarge` propagate to the
executor, which turns them into error replies. Each module also declares its command specs.

Start with `on_get` and `on_set` in `strings`. `steps` contains the shared helpers, and explains how a
long-running read yields to other commands.
"""
