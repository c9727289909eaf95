"""Checks, restores and recovers the data directories of stopped nodes.

Start with `check`, which reads a directory without changing it. It uses `log_check`, and collects `findings`.
`restore` makes a data directory from a backup. `force_new_cluster` is the last resort after the loss of a
majority. All of them block on the disk, and are called by the command line. `owner` lets root run them as the
user of the node.
"""
