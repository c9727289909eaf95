"""Tests real nodes on separate hosts, made of network namespaces, small disks and clocks that jump.

Reading order: `isolation` (creates the namespaces, so that nothing outlives a run), `network`, `disks`,
`slow_disks`, `frozen_disks`, `clocks`, `control_files`, `logs` (the parts of a host), `nemeses` (the faults),
`stage` (connects them). The clients, checker and statistics come from `tests.robustness.consistency`.
"""
