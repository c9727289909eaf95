"""The value types of Redis, as command handlers see them: objects that read and change the rows of one key.

Start with `collections`, which has hashes, sets, sorted sets and lists. A large collection is a B+ tree of
pages, in `btree`. `elements` and `page_edits` are the fast paths for commands on a single element. `streams`,
`chunked_strings` and `documents` are the other stored types, and `json_path` searches documents. `geohash`,
`long_double` and `rdb` compute and encode values exactly as Redis does: for the geo commands, for
INCRBYFLOAT, and for DUMP and RESTORE.
"""
