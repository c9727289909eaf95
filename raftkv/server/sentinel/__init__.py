"""The Sentinel ports, through which clients discover the leader's standalone port.

Start with `sentinel`, which tracks the leader and publishes failover events. `commands` has the handlers.

Raft elects the leader, and these ports only report the result. Each port has its own command table and
subscriptions, so Sentinel clients cannot access the data or the application's channels.
"""
