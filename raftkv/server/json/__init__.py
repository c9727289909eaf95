"""The JSON data type and its RedisJSON-compatible commands.

Start with `commands`. `documents` stores a document, `path_parser` parses a path, and `path` finds the values
that a path selects.

A document is stored as one JSON text, so the core expires, copies and moves it without parsing it. Every path
search can be interrupted. The libraries for paths and regular expressions are loaded on first use.
"""
