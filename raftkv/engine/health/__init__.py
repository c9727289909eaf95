"""Detects and handles faults that Raft alone does not, such as slow disks, bad clocks and corruption.

Start with `monitor`, which runs the detectors in `stalls`, `progress`, `disk_space` and `clock_drift`.
`leadership` moves leadership to a healthy node, based on the nodes' health reports (`reports`). `clock_skew`
and `quorum_loss` only inform the operator. `scrubber` and `corruption_check` look for corrupt data, and
`verification` rechecks files after a read error. `lost_state` keeps a node that lost writes from voting.
`watchdog` kills a node whose event loop hangs, and sends keepalives (`busy`) while the loop is merely slow.
"""
