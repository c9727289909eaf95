"""Logging, and the measurement of how fast a node works.

`logs` formats log lines. `observer` owns the measurements that INFO, SLOWLOG and LATENCY show, and uses
`stopwatch` to time commands.
"""
