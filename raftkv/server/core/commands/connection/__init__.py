"""The commands that concern a client's connection, pub/sub or the settings, and use no stored keys.

Each handler gets the client's Session, and runs on the node that the client is connected to.

Start with `connection`: PING, HELLO, AUTH, SELECT, MULTI and similar commands. `client` has CLIENT, and
`tracking` its subcommands for client-side caching. `pubsub` has SUBSCRIBE, PUBLISH and PUBSUB. `config` has
CONFIG GET and CONFIG SET.
"""
