"""`raftkv backup` and `raftkv restore`. Start with `main`; `sharded` handles several shards."""
