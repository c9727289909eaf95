"""The network between the nodes of a cluster.

Start with `transport.Transport`, which the rest of the engine uses to send messages and requests. It
owns a `link` for each outgoing connection and a `listener` for the incoming ones. `rpc` connects programs
that are not members. `duplicates` rejects a second process that claims a member's id.

The protocol has no I/O: `frames` is the byte format, `send_queue` packs messages into frames, and `handshake`
authenticates a connection. Below it, `network` defines byte streams and implements them with TCP.
`memory_network` and `grpc_network` are alternative networks, built on `streams`.

The `acceptor`, `tls`, `certificates` and `resolver` modules are also used for client connections.
"""
