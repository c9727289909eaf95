"""The files that `raftkv setup` writes."""

import os
import tarfile
import tomllib
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from raftkv.admin.connection import AdminError
from raftkv.cli.deploy import write_deployment
from raftkv.engine.config.settings import ConfigError
from raftkv.server.core.config.sources import config_from

HOSTS = ["db1.example.com", "10.0.0.2", "fd00::3"]


def contents_of(path: Path) -> dict[str, bytes]:
    """Return the files of a tar file by their names, without the directories."""
    with tarfile.open(path) as tar:
        return {Path(each.name).name: file.read() for each in tar if (file := tar.extractfile(each))}


def test_without_hosts_only_the_templates_are_written(tmp_path: Path) -> None:
    write_deployment(tmp_path, [], uses_tls=True)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*")) == [
        *("monitoring/alerts.yml", "monitoring/dashboard.json", "monitoring/prometheus.yml"),
        *("systemd/node.toml", "systemd/raftkv-backup.service", "systemd/raftkv@.service"),
        "systemd/shard2.toml",
    ]


@pytest.mark.needs_tool("openssl")
@pytest.mark.parametrize("uses_tls", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_each_machine_finds_itself_and_tls_leaves_no_plaintext_port(tmp_path: Path, uses_tls: bool) -> None:
    write_deployment(tmp_path, HOSTS, uses_tls=uses_tls)
    for host in HOSTS:
        contents = contents_of(tmp_path / f"{host}.tar")
        for name, port in ("node.toml", 7001), ("shard2.toml", 7002):
            config = config_from(tomllib.loads(contents[name].decode()), {}, {})
            assert config.listed is not None
            assert (config.listed.host, config.listed.port) == (host, port)
            assert config.bind == ("::" if ":" in host else "0.0.0.0")
            assert any((config.port, config.standalone_port, config.sentinel_port)) != uses_tls
            assert (config.http_tls, config.tls_cluster == "yes") == (uses_tls, uses_tls)
    (job,) = yaml.safe_load((tmp_path / "monitoring/prometheus.yml").read_text())["scrape_configs"]
    assert job["static_configs"] == [{"targets": ["db1.example.com:8001", "10.0.0.2:8001", "[fd00::3]:8001"]}]
    assert job.get("tls_config") == ({"ca_file": "raftkv-ca.crt"} if uses_tls else None)


@pytest.mark.needs_tool("openssl")
def test_a_machine_gets_no_key_of_the_ca_and_its_secrets_are_private(tmp_path: Path) -> None:
    write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    assert (tmp_path / "secrets/ca.key").read_bytes() not in (tmp_path / f"{HOSTS[0]}.tar").read_bytes()
    with tarfile.open(tmp_path / f"{HOSTS[0]}.tar") as tar:
        private = {Path(each.name).name: (each.mode, each.gname) for each in tar if not each.mode & 0o004}
    for_root = dict.fromkeys(
        ("requirepass", "cluster.secret", "backup.password", "backup.env"), (0o600, "root")
    )
    assert private == {**for_root, "node.key": (0o640, "raftkv")}


@pytest.mark.slow
@pytest.mark.needs_tool("openssl")
def test_a_later_run_keeps_the_secrets_and_renews_the_certificates(tmp_path: Path) -> None:
    write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    old = contents_of(tmp_path / f"{HOSTS[0]}.tar")
    write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    new = contents_of(tmp_path / f"{HOSTS[0]}.tar")
    assert {name for name in old if old[name] != new[name]} == {"node.crt", "node.key"}
    authority = x509.load_pem_x509_certificate(old["ca.crt"])
    x509.load_pem_x509_certificate(new["node.crt"]).verify_directly_issued_by(authority)


@pytest.mark.parametrize("hosts", [["db1:7001"], ["../db1"], ["a,DNS:b"], [""], ["db1", "DB1"]])
def test_invalid_hosts_are_refused_before_anything_is_written(tmp_path: Path, hosts: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"^HOST: "):
        write_deployment(tmp_path, hosts, uses_tls=False)
    assert list(tmp_path.iterdir()) == []


def test_a_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "notes").touch()
    with pytest.raises(ConfigError, match="is not empty"):
        write_deployment(tmp_path, [], uses_tls=False)


@pytest.mark.needs_tool("openssl")
@pytest.mark.parametrize("name", ["cluster.secret", pytest.param("ca.crt", marks=pytest.mark.slow)])
def test_a_lost_secret_is_not_replaced(tmp_path: Path, name: str) -> None:
    uses_tls = name == "ca.crt"
    write_deployment(tmp_path, HOSTS[:1], uses_tls=uses_tls)
    before = (tmp_path / f"{HOSTS[0]}.tar").read_bytes()
    (tmp_path / "secrets" / name).unlink()
    with pytest.raises(ConfigError, match=f"{name}: is missing; restore it"):
        write_deployment(tmp_path, HOSTS, uses_tls=uses_tls)
    assert (tmp_path / f"{HOSTS[0]}.tar").read_bytes() == before


@pytest.mark.parametrize("hosts", [HOSTS[:1], ["db4.example.com"], [*HOSTS[:2], "db4.example.com"]])
def test_a_later_run_must_list_the_earlier_machines(tmp_path: Path, hosts: list[str]) -> None:
    """A machine whose `members` lists only itself would start a second, empty cluster."""
    write_deployment(tmp_path, HOSTS, uses_tls=False)
    before = {path: path.read_bytes() for path in tmp_path.glob("*.tar")}
    with pytest.raises(ConfigError, match=r"\.tar: belongs to a machine that is not listed"):
        write_deployment(tmp_path, hosts, uses_tls=False)
    assert {path: path.read_bytes() for path in tmp_path.glob("*.tar")} == before


def test_a_later_run_without_hosts_renews_the_units_and_keeps_the_scrape_targets(tmp_path: Path) -> None:
    write_deployment(tmp_path, HOSTS, uses_tls=False)
    before = {path: path.read_bytes() for path in tmp_path.glob("*/*")}
    (tmp_path / "systemd/raftkv@.service").write_text("the unit of an earlier release")
    write_deployment(tmp_path, [], uses_tls=True)
    assert {path: path.read_bytes() for path in tmp_path.glob("*/*")} == before


@pytest.mark.slow
@pytest.mark.needs_tool("openssl")
def test_a_failed_run_keeps_the_tar_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    before = (tmp_path / f"{HOSTS[0]}.tar").read_bytes()

    def fail(_private: Path, _host: str) -> tuple[bytes, bytes]:
        raise AdminError("no space left")

    monkeypatch.setattr("raftkv.cli.deploy._node_certificate", fail)
    with pytest.raises(AdminError, match="no space left"):
        write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    assert (tmp_path / f"{HOSTS[0]}.tar").read_bytes() == before


@pytest.mark.slow
@pytest.mark.needs_tool("openssl")
def test_the_ca_does_not_depend_on_the_configuration_of_openssl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENSSL_CONF", os.devnull)
    write_deployment(tmp_path, HOSTS[:1], uses_tls=True)
    authority = x509.load_pem_x509_certificate((tmp_path / "secrets/ca.crt").read_bytes())
    constraints = authority.extensions.get_extension_for_class(x509.BasicConstraints)
    assert (constraints.critical, constraints.value.ca) == (True, True)
