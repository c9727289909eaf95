"""The default standalone port of a bare `raftkv serve`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.cli.settings import config_of


@pytest.mark.parametrize("flags", [{}, {"data_dir": "d", "port": None}, {"report_replicas": "yes"}])
def test_a_bare_node_listens_on_the_redis_port(flags: dict[str, str | None]) -> None:
    config = config_of(None, flags)
    assert (config.bind, config.standalone_port, config.port) == ("127.0.0.1", 6379, 7001)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("port", "7001"),
        ("standalone_port", "0"),
        ("http_port", "8001"),
        ("bind", "127.0.0.1"),
        ("members", "127.0.0.1:7001"),
        ("tls_auth_clients", "no"),
        ("http_tls", "no"),
    ],
)
def test_a_network_setting_disables_the_default(key: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert config_of(None, {key: text}).standalone_port == 0
    monkeypatch.setenv(f"RAFTKV_{key.upper()}", text)
    assert config_of(None, {}).standalone_port == 0


def test_even_an_empty_config_file_disables_the_default(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.touch()
    assert config_of(path, {}).standalone_port == 0
