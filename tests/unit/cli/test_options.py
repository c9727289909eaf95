"""Connection options and their precedence."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest
import typer

from raftkv.admin.connection import Login
from raftkv.cli.options import ClusterOptions, with_options
from raftkv.engine.config.settings import ConfigError

Parse = Callable[[str], ClusterOptions]


@pytest.fixture
def parse(monkeypatch: pytest.MonkeyPatch) -> Parse:
    """A function that parses variables and options, written as in a shell."""
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)
    app = typer.Typer()
    parsed = []

    @app.command()
    @with_options()
    def note(options: ClusterOptions) -> None:
        parsed.append(options)

    def run(line: str) -> ClusterOptions:
        words = shlex.split(line)
        while words and words[0].startswith("RAFTKV_"):
            name, _, value = words.pop(0).partition("=")
            monkeypatch.setenv(name, value)
        typer.main.get_command(app).main(words, standalone_mode=False)
        return parsed.pop()

    return run


@pytest.mark.parametrize(
    ("line", "addresses"),
    [
        ("", "127.0.0.1:7001"),
        ("-h a", "a:7001"),
        ("-h ::1 -p 2", "[::1]:2"),
        ("--node a:1,b:2 -u redis://c -u a:1", "a:1 b:2 c:6379"),
        ("-u redis://:x,y@a:1,redis://:x,y@[::1]:2/0", "a:1 [::1]:2"),
        ("RAFTKV_PORT=5", "127.0.0.1:5"),
        ("RAFTKV_PORT=tcp://10.0.0.1:6379", "127.0.0.1:7001"),
        ("RAFTKV_PORT=5 RAFTKV_NODE='a:1, redis://b:2'", "a:1 b:2"),
        ("RAFTKV_NODE=a:1,b:1 --port 3", "a:3 b:3"),
        ("RAFTKV_NODE=a:1,b:1 --host c", "c:1"),
        ("RAFTKV_NODE=a:1 -u b:2", "b:2"),
    ],
)
def test_options_override_the_environment(parse: Parse, line: str, addresses: str) -> None:
    assert " ".join(map(str, parse(line).addresses)) == addresses


@pytest.mark.parametrize(
    ("line", "login"),
    [
        ("-u redis://a", Login("env", "of env")),
        ("-u redis://url:x%2Fy@a", Login("url", "x/y")),
        ("-u redis://url:x@a --user option --password y", Login("option", "y")),
        ("RAFTKV_NODE=redis://url:x@a -u b:1", Login("env", "of env")),
    ],
)
def test_url_credentials_rank_between_options_and_variables(parse: Parse, line: str, login: Login) -> None:
    assert parse(f"RAFTKV_USER=env RAFTKV_PASSWORD='of env' {line}").with_login(lambda given: given) == login


def test_a_password_file_is_read_only_once(tmp_path: Path) -> None:
    """It may be standard input, or readable only until the command drops root's privileges."""
    (path := tmp_path / "password").write_text("secret\n")
    options = ClusterOptions(password_path=path)
    assert options.with_login(lambda login: login.password) == "secret"
    path.unlink()
    assert options.with_login(lambda login: login.password) == "secret"


def test_tls_applies_to_all_nodes(parse: Parse) -> None:
    assert all(each.tls for each in parse("-u a:1,rediss://b").addresses)
    assert not any(each.tls for each in parse("-u a:1,redis://b").addresses)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("-u ''", "must be HOST:PORT"),
        ("-h ''", "must not be empty"),
        ("-u a:1 -p 2", "cannot be used with --host or --port"),
        ("-u me:secret@a", "must be HOST:PORT"),
        ("-u http://:secret@a", "must be redis://"),
        ("-u redis://:secret@a/3", "must not specify a database"),
        ("-u redis://:secret@a,redis://:other@b", "may differ only in host and port"),
        ("-u redis://a,rediss://b", "may differ only in host and port"),
    ],
)
def test_a_rejection_shows_no_password(parse: Parse, line: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason) as caught:
        _ = parse(line).addresses
    assert "secret" not in str(caught.value)
