"""Serves Redis clients: accepts their connections, runs their requests in order, and sends the replies.

A request passes through `listener`, `connection` (the socket and its limits), `client` (the request loop) and
`router` (to the Raft group, or a redirect). `request_queue` holds the requests that have not started, and
`reply_queue` orders the replies. Multi-step commands are in `compound`, `multi` and `blocking`, and run as
`tasks`. `blocked_keys` wakes blocked clients, and `turns` orders them across nodes. `pubsub` and `push` send
push messages. `peer_subscribers` counts the subscribers on other nodes. `context` holds the state shared by
all clients, and `outages` decides what an outage means for them.
Start with `client`.

Invariants: a client gets its replies in request order. Only `Client` blocks and resumes a client.
Long-running work yields to the tick, the node's periodic timer for heartbeats and timeouts.
"""
