"""Shows how a node and its cluster are doing: INFO, SLOWLOG, LATENCY, metrics, logs and the verdict.

Start with `probe`, which has the parts of the node that INFO, the metrics and the reports read. `observer`
owns the measurements. `logs` formats log lines.

Monitoring changes no replicated state, and answers without a leader. Only `verdict` judges a group, from
each node's `report` and without I/O. So the command line, the console and the metrics agree.
"""
