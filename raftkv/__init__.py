"""raftkv: a durable, linearizable key-value store behind Redis's protocol.

Its folders in reading order. Each imports only itself and the folders above it:

    raft/       the Raft algorithm without I/O
    status/     what a node reports about itself
    resp/       the Redis protocol: parses requests, encodes replies
    scripts/    runs Lua scripts in a sandbox
    config/     all settings
    keyspace/   typed values with expiry, stored as ordered rows
    commands/   one table row and one handler per command: data/, connection/, server/
    machine/    the state machine: applies log entries, which are batches of commands
    transport/  connections between nodes
    storage/    the disk: log/, state/, and offline/ for the data of stopped nodes
    group/      runs one Raft group: proposes, stores and applies entries, answers reads
    snapshots/  sends copies of the state to followers and to backups
    cluster/    bootstrap of the cluster, joining, changes of members
    engine/     one member of a cluster without clients: starts and stops it, watches disk and clock
    replica/    the library: replicates the state of a Python program
    plugin/     the plugin for pytest, which runs tests on simulated replicas
    clients/    client connections: executes requests in order, sends replies
    node/       one Redis server: the engine with its clients; health/, metrics/
    http/       health checks, metrics, the API and the console
    cli/        the command line
"""

__version__ = "0.1.0"
