"""Checks, restores and recovers the data directories of stopped nodes.

Start with the `check` module, which looks for corruption without changing any file. `restore` creates a data
directory from a backup, and `backup_file` defines the library's backup format. `force_new_cluster` is the
last resort after quorum loss. All of them do blocking I/O. `owner` switches from root to the node's user.
"""
