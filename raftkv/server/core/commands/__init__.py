"""The commands of the core: one module per command family, with its handlers and command specs.

A handler in `data` gets the Keyspace, and knows nothing of connections or Raft. A handler in `connection`
gets the client's Session. Any handler may raise CommandError, which becomes the client's error reply.

Each command is declared once, in the `COMMANDS` at the end of its module, and documented in `docs.json`.
Start with `specs.command`, which builds a declaration. `families` lists the modules.
"""
