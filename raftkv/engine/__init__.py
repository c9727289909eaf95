"""A replicated, ordered row store. The Redis server and the library both build on it.

Start with `node`, which takes a node from its data directory to a running `engine.Engine`. The engine's
center is `group`, one Raft group that orders writes and applies them to a `StateMachine`. Around it are
`storage` (log and rows on disk), `transport` (connections to peers), `membership` (bootstrap, joining and
changes), `snapshots`, `health` and `config`. `offline` works on the directory of a stopped node.
`digests` computes the checksums by which replicas are compared.
`environment` is what a simulation replaces, and `system` hides the differences between Linux and macOS.
"""

from raftkv import unsupported_reason

if unsupported_reason():
    raise ImportError(unsupported_reason())
