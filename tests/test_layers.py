"""Checks the order of the folders: imports have one direction, and few folders use the operating system.

It parses the modules of raftkv, and finds their imports anywhere in the code.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "raftkv"

#: The folders in order. Each may import only itself and the folders above it.
#: The values are the modules of `OUTSIDE` that a folder uses.
FOLDERS = {
    "raft": "",
    "status": "",
    "resp": "io",  # only BytesIO
    "scripts": "time",
    "config": "",
    "keyspace": "",
    "commands": "",
    "machine": "",
    "transport": "asyncio concurrent os random secrets socket ssl threading",
    "storage": "fcntl os rocksdict shutil tempfile threading",
    "group": "time",
    "snapshots": "",
    "cluster": "asyncio os random",
    "engine": "asyncio os random select time",
    "replica": (
        "asyncio concurrent datetime os random secrets selectors shutil signal tempfile threading time"
    ),
    "plugin": "",
    "clients": "asyncio resource socket ssl",
    "node": "asyncio datetime os random resource select signal socket time uvloop",
    "http": "asyncio",
    "cli": "asyncio ctypes datetime os rich secrets shutil signal socket ssl time typer",
}
ORDER = list(FOLDERS)
#: Modules for files, processes, threads, time and randomness. A folder may only use those in its line above.
OUTSIDE = frozenset(" ".join(FOLDERS.values()).split()) | {
    *("_thread", "concurrent", "io", "multiprocessing", "pathlib", "selectors", "ssl", "subprocess", "uuid")
}
#: Every folder may use these as types.
TYPES_FOR_ALL = {("random", "Random"), ("pathlib", "Path")}

#: The modules that the Raft core may import. With the same inputs, two runs must have the same results.
RAFT_MODULES = frozenset(
    [
        "__future__",
        "abc",
        "bisect",
        "collections",
        "dataclasses",
        "enum",
        "functools",
        "heapq",
        "itertools",
        "logging",
        "math",
        "operator",
        "random",
        "struct",
        "typing",
        "zlib",
    ]
)


def imports_of(tree: ast.Module) -> Iterator[tuple[int, str, str]]:
    """Yield line, module and name of every import, also of those in functions and under TYPE_CHECKING."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name, ""
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield node.lineno, "." * node.level + (node.module or ""), alias.name


def violations(folder: str, source: str) -> list[str]:
    """Return the forbidden imports of a module with this source in this folder."""
    tree = ast.parse(source)
    faults = []
    for line, module, name in imports_of(tree):
        root, _, rest = module.partition(".")
        if module.startswith("."):
            faults.append(f"{line}: a relative import")
        elif root == "raftkv":
            imported = rest.partition(".")[0] or name
            if imported != "__version__" and ORDER.index(imported) > ORDER.index(folder):
                faults.append(f"{line}: raftkv/{folder} imports raftkv/{imported}, which comes later")
        elif (module, name) in TYPES_FOR_ALL:
            continue
        elif folder == "raft" and root not in RAFT_MODULES:
            faults.append(f"{line}: imports {module}, which the Raft core does not need")
        elif root in OUTSIDE and root not in FOLDERS[folder].split():
            faults.append(f"{line}: imports {module}, which raftkv/{folder} does not need")
    if "os" not in FOLDERS[folder].split():
        faults += [
            f"{node.lineno}: opens a file"
            for node in ast.walk(tree)
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "open"
        ]
    return faults


@pytest.mark.parametrize(
    "path", sorted(PACKAGE.glob("*/**/*.py")), ids=lambda path: str(path.relative_to(PACKAGE))
)
def test_module_keeps_to_the_order(path: Path) -> None:
    """See "The source in reading order" in docs/inside/how-it-works.md."""
    assert violations(path.relative_to(PACKAGE).parts[0], path.read_text()) == []


def circle(imports: dict[str, set[str]]) -> list[str]:
    """Return modules that import each other in a circle, or an empty list."""
    left = {module: imported & imports.keys() for module, imported in imports.items()}
    while free := {module for module, imported in left.items() if not imported}:
        left = {module: imported - free for module, imported in left.items() if module not in free}
    return sorted(left)


def test_no_modules_import_each_other_in_a_circle() -> None:
    """Imports for types count, too."""
    imports: dict[str, set[str]] = {}
    for path in PACKAGE.glob("*/**/*.py"):
        module = ".".join(("raftkv", *path.relative_to(PACKAGE).with_suffix("").parts))
        found = imports_of(ast.parse(path.read_text()))
        imports[module] = {name for _, base, imported in found for name in (base, f"{base}.{imported}")}
    assert circle(imports) == []
    assert circle({"a": {"b"}, "b": {"c"}, "c": {"b"}, "d": set()}) == ["a", "b", "c"]


def test_every_folder_has_its_line() -> None:
    """Besides the folders there are only the version and the entry point."""
    assert {path.parent.name for path in PACKAGE.glob("*/__init__.py")} == FOLDERS.keys()
    assert {path.name for path in PACKAGE.glob("*.py")} == {"__init__.py", "__main__.py"}
    assert not list(imports_of(ast.parse((PACKAGE / "__init__.py").read_text())))


def test_map_is_in_this_order() -> None:
    """`raftkv/__init__.py` and the documentation list the folders in the same order."""
    pages = (PACKAGE / "__init__.py", PACKAGE.parent / "docs/inside/how-it-works.md")
    texts = [page.read_text() for page in pages]
    for text, line in zip(texts, ("    {}/ ", "| `raftkv/{}/` |"), strict=True):
        places = [text.index(line.format(folder)) for folder in ORDER]
        assert places == sorted(places)


@pytest.mark.parametrize(
    ("folder", "source", "fault"),
    [
        ("keyspace", "import asyncio", "imports asyncio"),
        ("storage", "import asyncio.streams", "imports asyncio.streams"),
        ("node", "import threading", "imports threading"),
        ("transport", "from rocksdict import Rdict", "imports rocksdict"),
        ("machine", "from time import monotonic", "imports time"),
        ("config", "import os", "imports os"),
        ("raft", "import random", "imports random"),
        ("commands", "from random import random", "imports random"),
        ("raft", "import msgspec", "which the Raft core does not need"),
        ("raft", "from raftkv.config.settings import Config", "which comes later"),
        ("raft", "from raftkv import config", "which comes later"),
        ("storage", "def f():\n    import raftkv.node.node", "which comes later"),
        ("resp", "from ..commands.table import CommandTable", "a relative import"),
        ("keyspace", "def f():\n    return open('x')", "opens a file"),
    ],
)
def test_violation_is_found(folder: str, source: str, fault: str) -> None:
    """One bad sample for each rule."""
    (found,) = violations(folder, source)
    assert fault in found


@pytest.mark.parametrize(
    ("folder", "source"),
    [
        ("raft", "from random import Random"),
        ("raft", "from raftkv.raft.types import Entry"),
        ("node", "import asyncio\nimport time\nfrom raftkv.storage.threads import SyncWriter"),
        ("storage", "import threading\nimport os\nfrom raftkv.raft.codec import encode_entry"),
        ("cli", "import signal\nfrom raftkv import __version__"),
    ],
)
def test_allowed_import_is_not_found(folder: str, source: str) -> None:
    """Imports that are allowed."""
    assert violations(folder, source) == []
