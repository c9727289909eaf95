"""The newer release of `releases`."""

from __future__ import annotations

from tests.support.releases import run

if __name__ == "__main__":
    run(is_newer=True)
