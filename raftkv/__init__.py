"""raftkv: a durable, linearizable key-value store behind Redis's protocol.

It is a Raft library, a replication engine, and two products on that engine. In reading order:

    raft/       the Raft algorithm without I/O
    engine/     a replicated, ordered row store that knows nothing of Redis
    replica/    the library, which replicates the state of a Python program
    server/     the Redis server
    cli/        the command line

A package imports only those above it, and `server` and `replica` do not import each other. The docstring of
each package says where to start. docs/internals/architecture.md follows a SET through the code.
"""

__version__ = "0.1.0"
