"""The keyspace: keys with typed values and expiry times, stored as rows of the engine's ordered row store.

Start with `keyspace`, the class through which command handlers get, set and delete keys. A key expires in
`Keyspace.find`, and `expiry` finds the due keys that nobody reads. `layout` draws the rows, and `pages` the
stored form of collections, with the lazy free queue that removes deleted ones. `cache` keeps keys in memory,
`scan` iterates over them, and `databases` maps database numbers for SWAPDB. `watch` and `events` report
changes, for WATCH and for keyspace notifications. `scripts` and `functions` store Lua code.
`sizes` measures the data for `maxmemory`.
"""
