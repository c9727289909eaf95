"""The core commands: one module per command family, with its handlers and command specs.

Handlers in `data` receive the Keyspace and are independent of connections and Raft. Handlers in `connection`
receive the client's Session. Any handler may raise CommandError, which becomes the client's error reply.

Each command is declared once, in `COMMANDS` at the end of its module, and documented in `docs.json`.
Start with `specs.command`, which builds a declaration. `families` lists the modules.
"""
