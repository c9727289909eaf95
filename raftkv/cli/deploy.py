"""Implements `raftkv setup`, which writes the files of a production cluster into a directory.

    systemd/      the units, and example configurations
    monitoring/   the Prometheus configuration, the alert rules and the Grafana dashboard
    secrets/      the passwords, the cluster secret, the CA, and a client certificate
    HOST.tar      everything that one machine needs, to be extracted at /

The command changes nothing outside that directory, and needs no privileges. A tar file carries the owner and
mode of each file, so installing a machine takes one command. The originals are in `templates/`.
"""

import io
import ipaddress
import json
import re
import secrets
import shutil
import subprocess
import tarfile
import time
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftkv.admin.connection import AdminError
from raftkv.cli.options import DEFAULT_PORT
from raftkv.engine.config.addresses import join_address
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.storage.files import replace_file

_TEMPLATES: Final = files(__package__) / "templates"
_SECRETS: Final = ("requirepass", "cluster.secret", "backup.password")
_UNITS: Final = ("raftkv@.service", "raftkv-backup.service")
_CONFIGURATIONS: Final = ("node.toml", "shard2.toml")
#: The ports of the templates that are not the default of a setting.
_HTTP_PORT: Final = 8001
_SECOND_SHARD_PORT: Final = 7002
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}")
_TLS_SETTINGS: Final = """
port = 0  # no plaintext port
http_tls = true
tls_cluster = "yes"
tls_cert_file = "/etc/raftkv/node.crt"
tls_key_file = "/etc/raftkv/node.key"
tls_ca_cert_file = "/etc/raftkv/ca.crt"
"""
_TLS_VARIABLES: Final = """\
RAFTKV_CACERT=/etc/raftkv/ca.crt
RAFTKV_CERT=/etc/raftkv/node.crt
RAFTKV_KEY=/etc/raftkv/node.key
"""
_CA_EXTENSIONS: Final = ("basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign")
_CA_DAYS: Final = 3650
_CERTIFICATE_DAYS: Final = 365


def write_deployment(directory: Path, hosts: Sequence[str], *, uses_tls: bool) -> None:
    """Write the templates to `directory`, and if there are `hosts`, also the secrets and the tar files.

    A later call keeps the secrets and the CA, and replaces everything else. Without `hosts`, it also keeps
    the files that were written for hosts. Raises ConfigError for invalid arguments, and AdminError if a
    certificate cannot be created.
    """
    _check_arguments(directory, hosts, uses_tls=uses_tls)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    private = directory / "secrets"
    scraping = directory / "monitoring/prometheus.yml"
    has_targets = private.exists() and scraping.exists()
    for name in ("systemd", "monitoring"):
        (directory / name).mkdir(exist_ok=True)
        for template in (_TEMPLATES / name).iterdir():
            if not (has_targets and template.name == scraping.name):
                (directory / name / template.name).write_bytes(template.read_bytes())
    if not hosts:
        return

    private.mkdir(mode=0o700, exist_ok=True)
    for name in _SECRETS:
        if not (private / name).exists():
            replace_file(private / name, f"{secrets.token_hex(32)}\n".encode())
    if uses_tls:
        if not (private / "ca.crt").exists():
            _create_certificate(private / "ca", "raftkv CA", _CA_DAYS, _CA_EXTENSIONS)
        _issue(private, private / "admin", "admin", "extendedKeyUsage=clientAuth")
        shutil.copyfile(private / "ca.crt", directory / "monitoring/raftkv-ca.crt")
    scraping.write_text(_prometheus_config(hosts, uses_tls=uses_tls))
    for host in hosts:
        replace_file(directory / f"{host}.tar", _tar_of(private, host, hosts, uses_tls=uses_tls))


def _check_arguments(directory: Path, hosts: Sequence[str], *, uses_tls: bool) -> None:
    for host in hosts:
        if not (_is_ip_address(host) or _HOST_NAME.fullmatch(host)):
            raise ConfigError(
                f"expected a hostname or an IP address without a port, not {host!r}", source="HOST"
            )
    if len({host.lower() for host in hosts}) < len(hosts):
        raise ConfigError("each machine must be listed only once", source="HOST")
    is_own = (directory / "systemd" / _UNITS[0]).exists() and (directory / "monitoring").exists()
    if directory.exists() and any(directory.iterdir()) and not is_own:
        raise ConfigError("is not empty, and was not written by `raftkv setup`", source=str(directory))
    if hosts and (earlier := sorted(directory.glob("*.tar"))):
        # An empty machine whose `members` omits the others would start a second cluster.
        if omitted := [path for path in earlier if path.stem not in hosts]:
            raise ConfigError(
                "belongs to a machine that is not listed; list all machines of the cluster, or delete this"
                " file if the machine has left it",
                source=str(omitted[0]),
            )
        # The machines may be running, and would refuse a machine that has new secrets or another CA.
        had_tls = (directory / "monitoring/raftkv-ca.crt").exists()
        for name in (*_SECRETS, *(("ca.crt", "ca.key") if uses_tls and had_tls else ())):
            if not (directory / "secrets" / name).exists():
                raise ConfigError(
                    "is missing; restore it, or use a new directory to set up a new cluster",
                    source=str(directory / "secrets" / name),
                )
    if hosts and uses_tls and shutil.which("openssl") is None:
        raise AdminError("creating certificates requires the openssl command; install it, or use --no-tls")


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host  # a certificate cannot name a network interface


def _addresses(hosts: Sequence[str], port: int) -> list[str]:
    return [join_address(host, port) for host in hosts]


def _with_line(text: str, start: str, line: str) -> str:
    """Return `text` with `line` in place of the line that begins with `start`."""
    changed, count = re.subn(rf"(?m)^{re.escape(start)}.*$", lambda _found: line, text)
    assert count == 1, f"the template has {count} lines that begin with {start!r}"
    return changed


def _node_config(name: str, host: str, hosts: Sequence[str], *, uses_tls: bool) -> str:
    """Return the configuration file `name` for the machine `host`."""
    text = (_TEMPLATES / "systemd" / name).read_text()
    first_shard = _addresses(hosts, DEFAULT_PORT)
    members = first_shard
    if name == "shard2.toml":
        members = _addresses(hosts, _SECOND_SHARD_PORT)
        text = _with_line(text, "first_shard =", f'first_shard = "{",".join(first_shard)}"')
    text = _with_line(text, "members =", f"members = {json.dumps(members)}")
    text = _with_line(text, "# announce_host =", f'announce_host = "{host}"')
    if ":" in host:  # 0.0.0.0 accepts no IPv6 connections
        text = _with_line(text, "bind =", 'bind = "::"')
    if uses_tls:
        text = re.sub(r"(?m)^(port|standalone_port|sentinel_port) =", r"tls_\1 =", text) + _TLS_SETTINGS
    return text


def _prometheus_config(hosts: Sequence[str], *, uses_tls: bool) -> str:
    template = (_TEMPLATES / "monitoring" / "prometheus.yml").read_text()
    targets = json.dumps(_addresses(hosts, _HTTP_PORT))
    text = _with_line(template, "      - targets:", f"      - targets: {targets}")
    return re.sub(r"# (scheme:|tls_config:|  ca_file:)", r"\1", text) if uses_tls else text


def _tar_of(private: Path, host: str, hosts: Sequence[str], *, uses_tls: bool) -> bytes:
    """Return the tar file of the machine `host`. The secrets and the CA are in the directory `private`."""
    output = io.BytesIO()
    variables = f"RAFTKV_NODE={','.join(_addresses(hosts, DEFAULT_PORT))}\n"
    with tarfile.open(fileobj=output, mode="w") as tar:

        def add(path: str, mode: int, content: bytes | None, group: str = "root") -> None:
            """Add a file, or a directory if `content` is None. tar looks the group up by its name."""
            entry = tarfile.TarInfo(path)
            entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            entry.size = len(content or b"")
            entry.mode = mode
            entry.mtime = int(time.time())
            entry.uname = "root"
            entry.gname = group
            tar.addfile(entry, io.BytesIO(content or b""))

        # There are no entries for /etc and /etc/systemd, because tar would change their modes.
        add("etc/raftkv", 0o755, None)
        for name in _UNITS:
            add(f"etc/systemd/system/{name}", 0o644, (_TEMPLATES / "systemd" / name).read_bytes())
        for name in _CONFIGURATIONS:
            add(f"etc/raftkv/{name}", 0o644, _node_config(name, host, hosts, uses_tls=uses_tls).encode())
        for name in _SECRETS:
            add(f"etc/raftkv/{name}", 0o600, (private / name).read_bytes())
        add("etc/raftkv/backup.env", 0o600, (variables + (_TLS_VARIABLES if uses_tls else "")).encode())
        if uses_tls:
            certificate, key = _node_certificate(private, host)
            add("etc/raftkv/ca.crt", 0o644, (private / "ca.crt").read_bytes())
            add("etc/raftkv/node.crt", 0o644, certificate)
            add("etc/raftkv/node.key", 0o640, key, group="raftkv")
    return output.getvalue()


# -- certificates -------------------------------------------------------------------------------


def _node_certificate(private: Path, host: str) -> tuple[bytes, bytes]:
    """Return a new certificate for the machine `host`, and its key. The CA is in the directory `private`."""
    names = f"{'IP' if _is_ip_address(host) else 'DNS'}:{host},IP:127.0.0.1,DNS:localhost"
    with TemporaryDirectory(dir=private) as temporary:
        stem = Path(temporary, "node")
        _issue(
            private, stem, "raftkv node", "extendedKeyUsage=serverAuth,clientAuth", f"subjectAltName={names}"
        )
        return stem.with_suffix(".crt").read_bytes(), stem.with_suffix(".key").read_bytes()


def _issue(private: Path, stem: Path, name: str, *extensions: str) -> None:
    """Write a certificate that is signed by the CA in the directory `private`."""
    signer = ["-CA", str(private / "ca.crt"), "-CAkey", str(private / "ca.key")]
    _create_certificate(
        stem, name, _CERTIFICATE_DAYS, ["basicConstraints=critical,CA:FALSE", *extensions], signer
    )


def _create_certificate(
    stem: Path, name: str, days: int, extensions: Sequence[str], signer: Sequence[str] = ()
) -> None:
    """Write STEM.key and STEM.crt with the common name `name`. Without `signer`, it is self-signed."""
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    command += ["-days", str(days), "-subj", f"/CN={name}", *signer]
    command += ["-keyout", str(stem.with_suffix(".key")), "-out", str(stem.with_suffix(".crt"))]
    for extension in extensions:
        command += ["-addext", extension]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if result.returncode:
        raise AdminError(f"OpenSSL 3 could not create the certificate of {name}: {result.stderr.strip()}")
