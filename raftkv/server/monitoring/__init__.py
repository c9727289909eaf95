"""Logging, the measurement of how fast a node works, and the verdict on a cluster.

`logs` formats log lines. `observer` owns the measurements that INFO, SLOWLOG and LATENCY show, and uses
`stopwatch` to time commands. `verdict` judges a group by the `report` of each node.
"""
