"""The Redis serialization protocol, versions 2 and 3, without any I/O.

`parser` turns a client's bytes into requests; start with `RequestParser.read`. `replies` defines the values
that command handlers return, and encodes them. `integers` parses numbers as strictly as Redis does.
"""
