"""Node and cluster monitoring: INFO, SLOWLOG, LATENCY, metrics, logs and cluster health.

Start with the `probe` module, which exposes the node's components to INFO, metrics and status reports. The
`observer` module holds the measurements, and `logs` formats log lines.

Monitoring never changes replicated state, and works without a leader. Only the `health` module assesses a
Raft group, as a pure function of the nodes' status reports, so the CLI, the console and the metrics agree.
"""
