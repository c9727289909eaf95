"""The Sentinel ports, which tell clients where the leader's standalone port is.

Start with `sentinel`, which follows the leader and publishes its changes. `commands` answers the clients.

Raft elects the leader, and these ports only report the result. Each port has its own command table and
subscriptions, so its clients reach neither the data nor the application's channels.
"""
