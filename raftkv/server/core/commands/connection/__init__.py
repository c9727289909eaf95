"""The handlers of commands that concern a client's connection, not the data. All are LOCAL.

Start with `connection`: PING, HELLO, AUTH, SELECT, MULTI and similar ones. `client` has CLIENT, `tracking`
its subcommands for client-side caching, and `pubsub` has SUBSCRIBE, PUBLISH and PUBSUB.
"""
