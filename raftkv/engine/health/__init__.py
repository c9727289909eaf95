"""Detects and handles faults that Raft alone does not, such as slow disks, bad clocks and corruption.

Start with `monitor`, which runs `stalls` (hung fsyncs), `progress`, `disk_space` and `clock_drift`.
`leadership` uses their `reports` to move leadership to a healthy node. `clock_skew` and `quorum_loss` only
inform the operator. `scrubber` and `corruption_check` look for corrupt data. `lost_state` prevents a node
that lost acknowledged writes from voting. `watchdog` is a separate process that kills a node whose event loop
hangs, and notifies the peers if it is merely `busy`. `verification` resumes a node after a read error.
"""
