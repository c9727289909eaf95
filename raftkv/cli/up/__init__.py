"""`raftkv up`: runs a whole cluster on one machine.

Read `supervisor` first. It uses `ports` to choose the ports, `directory` to write the nodes' settings, and
`process` to keep each node running.
"""
