"""A broken raftkv, in which keys and fields expire during an import. It takes the arguments of `raftkv`."""

from __future__ import annotations

from raftkv.cli.main import main
from raftkv.server.core.keyspace.keyspace import Keyspace

if __name__ == "__main__":
    Keyspace.is_importing = property(lambda _self: False, lambda _self, _value: None)  # type: ignore[assignment]  # the break
    main()
