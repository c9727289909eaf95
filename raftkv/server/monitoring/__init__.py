"""Node and cluster monitoring: INFO, SLOWLOG, LATENCY, metrics, logs and cluster health.

Start with `probe`, which exposes the node's components to INFO, metrics and status reports. `observer` owns
the measurements. `logs` formats log lines.

Monitoring never changes replicated state, and works without a leader. A group's health is computed only in
`health`, as a pure function of each node's `report`, so the CLI, the console and the metrics agree.
"""
