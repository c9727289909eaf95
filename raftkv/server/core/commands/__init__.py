"""The commands of the core: one module per family, with its handlers and their specs.

A handler in `data` gets the Keyspace, and knows nothing of connections or Raft. A handler in `connection`
gets the client's Session. `specs` declares commands, and `families` lists the modules.
"""
