"""Checks that transactions on real nodes are strictly serializable under faults.

Reading order: `checker` (histories and their anomalies), `clients` (they record the histories), `loaders`
(long pipelines and killed clients), `stage` (connects them to the run and the faults of
`tests.robustness.consistency`).
"""
