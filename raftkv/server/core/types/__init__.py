"""The Redis data types used by command handlers: objects that read and modify the rows of one key.

Start with `collections`, which has hashes, sets, sorted sets and lists. A *small* collection is one encoded
page of elements in its key's row. A *large* one is a B+ tree of pages, in `btree`. `elements` and
`page_edits` are the fast paths for commands on a single element. `streams`, with `stream_records` and with
`producers` for XADD IDMP, and `chunked_strings` are the other stored types. `geohash` and `long_double`
compute exactly as Redis does, for the geo commands and for INCRBYFLOAT.

Invariants: a handler that has changed an object calls `save`, or raises so that the command is undone. Only a
stream exists without elements. Any read of a page may raise TooSlow, and any change may raise TooLarge.
"""
