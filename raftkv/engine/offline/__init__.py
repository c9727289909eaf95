"""Checks, restores and recovers the data directories of stopped nodes.

Start with `check`, which reads a directory without changing it. It uses `log_check`, and collects `findings`.
`restore` makes a data directory from a backup, such as the library's `backup_file`. `force_new_cluster` is
the last resort after a loss of quorum. All of them block on the disk. `owner` lets root run them as the user
of the node.
"""
