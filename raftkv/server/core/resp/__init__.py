"""The Redis serialization protocol, versions 2 and 3, without any I/O.

`parser` turns a client's bytes into requests; start with `RequestParser.read`. `replies` defines the values
that command handlers return, and encodes them. `integers` parses numbers as strictly as Redis does.

Invariants: the parser allocates no large memory for bytes that a header only announces. A reply does not
change after its handler has returned it.
"""
