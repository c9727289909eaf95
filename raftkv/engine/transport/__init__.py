"""The network between the nodes of a cluster.

Reading order: `frames` and `send_queue` (bytes, no I/O), `handshake` (handshake), `names` (look-ups),
`network` (streams), `link` (outgoing connections), `listener` (incoming connections), `transport` (the
interface to all of them), `callers` (connections of programs that are no members). `memory` and
`grpc_network` are further networks, built on `streams`.

The ports for clients share `acceptor` (listening), `tls` (encryption) and `certificates` (files) with it.
"""
