"""Checks, restores and recovers the data directories of stopped nodes.

Start with `check`, which reads a directory without changing it, runs `log_check` and collects `findings`.
`restore` creates a data directory from a backup, such as the library's `backup_file`. `force_new_cluster` is
the last resort after quorum loss. All of them do blocking I/O. `owner` lets root run them as the node's user.
"""
