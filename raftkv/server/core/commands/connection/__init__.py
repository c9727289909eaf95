"""Connection, pub/sub and configuration commands, which do not access stored keys.

Each handler receives the client's Session and runs on the node that the client is connected to. The
exceptions are PUBLISH, which is a write, and PUBSUB, which the leader answers for standalone clients.

Start with `connection`: PING, HELLO, AUTH, SELECT, MULTI and similar commands. `client` implements CLIENT,
and `tracking` its client-side caching subcommands. `pubsub` implements SUBSCRIBE, PUBLISH and PUBSUB, and
`config` implements CONFIG GET and CONFIG SET.
"""
