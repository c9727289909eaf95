"""Breaks one rule of the real code, to show that a scenario notices.

If the rule has a function of its own, use `returning`, `replaced` or `wrapped`. Their `owner` is the class or
module in which the callers look the name up. `edited` is for a rule that is one condition among others.
"""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

BrokenRule = Callable[[pytest.MonkeyPatch], None]
Scenario = Callable[[], None]


def replaced(owner: object, name: str, replacement: object) -> BrokenRule:
    """Replace a function or a constant."""
    return lambda monkeypatch: monkeypatch.setattr(owner, name, replacement)


def returning(owner: object, name: str, result: object) -> BrokenRule:
    """Replace a function by one that only returns `result`."""
    return replaced(owner, name, lambda *_args, **_options: result)


def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> BrokenRule:
    """Replace a function by `wrapper`, which gets the real function before the usual arguments."""
    real = getattr(owner, name)
    return replaced(owner, name, lambda *args, **options: wrapper(real, *args, **options))


def edited(function: Callable[..., Any], old: str, new: str) -> BrokenRule:
    """Replace a part of a function's source, for all modules that have imported the function."""

    def apply(monkeypatch: pytest.MonkeyPatch) -> None:
        name = function.__name__
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(old) == 1, f"{name} has changed; adapt its broken variant"
        module = compile(
            "from __future__ import annotations\n" + source.replace(old, new), "<broken>", "exec"
        )
        code = next(each for each in module.co_consts if isinstance(each, CodeType) and each.co_name == name)
        monkeypatch.setattr(function, "__code__", code)

    return apply


def assert_catches(scenario: Scenario, *broken_rules: BrokenRule) -> None:
    """Assert that a scenario passes, and that an assertion of its own file fails once rules are broken."""
    scenario()
    with pytest.MonkeyPatch.context() as monkeypatch:
        for break_rule in broken_rules:
            break_rule(monkeypatch)
        with pytest.raises(AssertionError) as failure:
            scenario()
    assert failure.traceback[-1].path == Path(inspect.getfile(scenario))
