"""The Redis serialization protocol, versions 2 and 3, without any I/O.

`parser` turns a client's bytes into requests; start with `RequestParser.read`. `replies` defines the values
that command handlers return, and encodes them. `integers` parses numbers as strictly as Redis does.

Invariants: the parser never makes a large allocation based only on the length in a header. A reply is not
modified after its handler returns it.
"""
