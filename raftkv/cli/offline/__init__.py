"""Commands that work on a stopped node's data directory: `raftkv check`, `log` and `recover`."""
