"""The JSON type and its commands, with the replies of RedisJSON.

Start with `commands`. `documents` stores a document, `path_parser` parses a path, and `path` finds the values
that a path selects.

A document is one text in the row of its key, so the core expires, copies and moves it without parsing it.
Every search can be interrupted. The libraries for paths are not loaded when a node starts.
"""
