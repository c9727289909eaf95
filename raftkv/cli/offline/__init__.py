"""The commands for the directory of a stopped node: `raftkv check`, `raftkv log` and `raftkv recover`."""
