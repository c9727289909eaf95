"""Detects faults that Raft does not notice by itself, and reports them or reacts to them.

Start with `monitor`, which runs `stalls` (a hanging fsync), `progress`, `disk_space` and `clock_drift`.
`leadership` decides from their `reports` who leads. `clock_skew` and `quorum_loss` only inform the operator.
`scrubber` and `corruption_check` look for damage in the state. `lost_state` keeps a node that has lost
acknowledged writes from voting. `watchdog` is a second process that kills a node whose event loop hangs, and
uses `busy` to tell the peers while it only computes. `verification` resumes a node after a failed read.
"""
