"""The `raftkv` command line. Start with `main`, which defines the commands and their exit codes.

The commands parse arguments and print results. `raftkv.admin`, `raftkv.backup` and `raftkv.migrate` do the
work. `options` and `settings` have the shared options, and `output` has the progress display. `offline` shows
the data directory of a stopped node, and `up` runs a cluster on one machine.
"""
