"""`raftkv up`: runs a whole cluster on one machine.

Start with `supervisor`. It chooses the `ports`, writes the nodes' settings into a `directory`, and keeps one
`process` running for each node.
"""
