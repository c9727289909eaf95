"""The `raftkv` command line. Start with `main`, which defines the commands and their exit codes.

The commands parse arguments and print results. `raftkv.admin`, `raftkv.backup` and `raftkv.migrate` do the
work. `options` and `settings` define the shared options, and `output` the progress display. `offline`
inspects the data directory of a stopped node, and `up` runs a local cluster.
"""
