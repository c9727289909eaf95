"""Checks the style rules that a program can check: module docstrings, globals, imports, file names."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: File names that say nothing about the content.
VAGUE_NAMES = {"utils", "util", "helpers", "helper", "common", "base", "misc"}
MUTABLE = (ast.List, ast.Dict, ast.Set, ast.ListComp, ast.DictComp, ast.SetComp)


def sources() -> list[Path]:
    """Return every Python file of the project."""
    folders = ("raftkv", "tests", "benchmarks")
    return sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))


def complaints(text: str) -> list[str]:
    """Return the violations in one file."""
    tree = ast.parse(text)
    found: list[str] = []
    if tree.body and not ast.get_docstring(tree):
        found.append("the module has no docstring")
    for node in ast.walk(tree):
        if isinstance(node, ast.Global):
            found.append(f"line {node.lineno} changes a global")
        if isinstance(node, ast.ImportFrom) and ".test_" in (node.module or ""):
            found.append(f"line {node.lineno} imports a test; move the helper to a module of its own")
    found += [f"the global {name} can be changed" for name in _mutable_globals(tree)]
    return found


def _mutable_globals(tree: ast.Module) -> list[str]:
    """Return the lower-case globals that are lists, dicts or sets. Upper case marks constants."""
    names: list[str] = []
    for node in tree.body:
        targets = node.targets if isinstance(node, ast.Assign) else []
        if isinstance(node, ast.AnnAssign):
            targets = [node.target]
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, MUTABLE):
            names += [
                each.id for each in targets if isinstance(each, ast.Name) and each.id.upper() != each.id
            ]
    return [name for name in names if not name.startswith("__")]


@pytest.mark.parametrize("path", sources(), ids=lambda path: str(path.relative_to(ROOT)))
def test_file_keeps_to_the_style(path: Path) -> None:
    """A docstring, a telling name, and no mutable globals."""
    text = path.read_text(encoding="utf-8")
    assert complaints(text) == []
    assert path.stem not in VAGUE_NAMES, "the name says nothing about the content"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("x = 1\n", "the module has no docstring"),
        ('"""Doc."""\ndef f():\n    global x\n', "line 3 changes a global"),
        ('"""Doc."""\ncache = {}\n', "the global cache can be changed"),
    ],
)
def test_complaint_is_made(text: str, complaint: str) -> None:
    """One bad sample for each rule."""
    assert complaints(text) == [complaint]
