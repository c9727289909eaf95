"""Serves Redis clients: accepts their connections, runs their requests in order, and sends the replies.

A request passes `listener`, `connection` (the socket and its limits), `client` (the loop and the dispatch)
and `router` (to the group, or a redirect). `request_queue` and `reply_queue` hold it before and after. Start
with `client`. Commands that take several steps are in `compound`, `multi` and `blocking`, and run as
`tasks`. `pubsub` and `push` send what answers no request. `context` has what all clients share.
"""
