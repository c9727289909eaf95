"""Connection options and their precedence."""

import asyncio
import os
import shlex
import ssl
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import typer
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from raftkv.admin.connection import Login, NodeClient
from raftkv.cli.options import ClusterOptions, with_options
from raftkv.engine.config.settings import ConfigError
from raftkv.migrate.redis_server import redis_server_of
from tests.support.network.certificates import Authority, write_private
from tests.support.network.ports import free_port_run, free_ports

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


@pytest.mark.parametrize("option", ["--password-file ", "RAFTKV_REQUIREPASS_FILE="])
def test_the_last_good_password_in_a_file_is_used(
    parse: Parse, tmp_path: Path, caplog: pytest.LogCaptureFixture, option: str
) -> None:
    """The file may be half written, or readable only until the command drops root's privileges."""
    (path := tmp_path / "password").write_text("old\n")
    options = parse(f"{option}{path}")
    assert options.with_login(Login.current_password) == "old"
    path.write_text("new\n")
    assert options.with_login(Login.current_password) == "new"
    path.write_text("")
    assert options.with_login(Login.current_password) == "new"
    path.unlink()
    assert options.with_login(Login.current_password) == "new"
    (warning,) = caplog.messages
    assert warning.startswith(f"failed to reload credentials, keeping the current ones: {path}")


def test_a_pipe_is_read_only_once(parse: Parse, caplog: pytest.LogCaptureFixture) -> None:
    reading, writing = os.pipe()
    with open(writing, "w") as pipe:
        pipe.write("secret\n")
    with open(reading):
        options = parse(f"--password-file /dev/fd/{reading}")
        assert [options.with_login(Login.current_password) for _ in range(2)] == ["secret", "secret"]
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("url", "environ", "expected"),
    [
        ("redis://old", {"RAFTKV_PASSWORD": "of raftkv"}, ""),
        ("redis://old", {"RAFTKV_REDIS_PASSWORD": "a"}, "a"),
        ("redis://old", {"RAFTKV_SOURCE_PASSWORD": "b"}, "b"),
        ("redis://old", {"RAFTKV_REDIS_PASSWORD": "a", "RAFTKV_SOURCE_PASSWORD": "b"}, "b"),
        ("redis://:c@old", {"RAFTKV_REDIS_PASSWORD": "a", "RAFTKV_SOURCE_PASSWORD": "b"}, "c"),
    ],
)
def test_the_password_of_a_redis_server_comes_from_its_url_or_either_variable(
    url: str, environ: dict[str, str], expected: str
) -> None:
    assert redis_server_of(url, environ).password == expected


@pytest.mark.parametrize("is_source", [False, True])
def test_a_new_connection_uses_the_last_good_certificates(
    parse: Parse, tmp_path: Path, is_source: bool
) -> None:
    """The CA is replaced. Later, a renewal has written the key but not the certificate yet."""
    Authority(tmp_path).issue("tool")
    files = f"cacert={tmp_path}/ca.crt&cert={tmp_path}/tool.crt&key={tmp_path}/tool.key"
    url = f"rediss://127.0.0.1:{free_port_run(1)}?{files}"
    address = redis_server_of(url, {}).address if is_source else parse(f"-u {url}").addresses[0]
    authority = Authority(tmp_path)
    files_of_node = authority.issue()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.path)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(files_of_node["tls_cert_file"], files_of_node["tls_key_file"])

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"+PONG\r\n")
        writer.transport.abort()

    async def ping() -> list[object]:
        async with await asyncio.start_server(serve, address.host, address.port, ssl=context):
            with closing(NodeClient(address, login=Login())) as client:
                return await client.ask(b"PING\r\n", seconds_max=60)

    authority.issue("tool")
    assert asyncio.run(ping()) == [b"PONG"]
    (tmp_path / "node.key").replace(tmp_path / "tool.key")
    assert asyncio.run(ping()) == [b"PONG"]


@pytest.mark.parametrize(
    ("line", "address", "user", "password"),
    [
        ("--config FILE", "127.0.0.2:7005", "default", "own"),
        ("RAFTKV_NODE=a:1 RAFTKV_USER=u RAFTKV_PASSWORD=p --config FILE", "127.0.0.2:7005", "default", "own"),
        ("RAFTKV_PORT=7002 --config FILE", "127.0.0.2:7005", "default", "own"),
        ("RAFTKV_REQUIREPASS=other --config FILE", "127.0.0.2:7005", "default", "own"),
        ("RAFTKV_REQUIREPASS_FILE=/missing --config FILE", "127.0.0.2:7005", "default", "own"),
        ("RAFTKV_CACERT=/missing --config FILE -p 6379", "127.0.0.2:6379", "default", "own"),
        ("--config FILE --node a:1 --password p", "a:1", "default", "p"),
        ("--config FILE --user ann", "127.0.0.2:7005", "ann", ""),
        ("RAFTKV_PASSWORD=p --config FILE --user ann", "127.0.0.2:7005", "ann", "p"),
    ],
)
@pytest.mark.parametrize("setting", ['requirepass = "own"', 'requirepass_file = "DIR/password"'])
def test_a_configuration_file_ranks_between_options_and_variables(
    parse: Parse, tmp_path: Path, setting: str, line: str, address: str, user: str, password: str
) -> None:
    write_private(tmp_path / "password", b"own\nprevious\n")
    path = tmp_path / "node.toml"
    path.write_text(f'bind = "127.0.0.2"\nport = 7005\n{setting.replace("DIR", str(tmp_path))}\n')
    options = parse(line.replace("FILE", str(path)))
    assert ([str(each) for each in options.addresses], options.tls) == ([address], None)
    login = options.with_login(lambda login: login)
    assert (login.user, login.current_password()) == (user, password)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_configuration_file_supplies_the_certificates_of_a_node_without_a_plaintext_port(
    parse: Parse, tmp_path: Path, is_encrypted: bool
) -> None:
    authority = Authority(tmp_path)
    settings = authority.issue()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.path)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(settings["tls_cert_file"], settings["tls_key_file"])
    if is_encrypted:
        key_path = Path(settings["tls_key_file"])
        key = load_pem_private_key(key_path.read_bytes(), None)
        encryption = BestAvailableEncryption(b"phrase")
        key_path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
        settings["tls_key_password_file"] = write_private(tmp_path / "phrase", "phrase\n")
    port, peer_port = free_ports(2)
    lines = [f'{name} = "{path}"' for name, path in settings.items()]
    lines += ["port = 0", f"tls_port = {port}", f"peer_port = {peer_port}"]
    (tmp_path / "node.toml").write_text("\n".join(lines))
    (address,) = parse(f"RAFTKV_CACERT=/missing --config {tmp_path}/node.toml").addresses

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"+PONG\r\n")
        writer.transport.abort()

    async def ping() -> list[object]:
        async with await asyncio.start_server(serve, "127.0.0.1", port, ssl=context):
            with closing(NodeClient(address, login=Login())) as client:
                return await client.ask(b"PING\r\n", seconds_max=60)

    assert asyncio.run(ping()) == [b"PONG"]


@pytest.mark.parametrize(
    ("variables", "login"),
    [
        ("RAFTKV_REQUIREPASS=node", Login("default", "node")),
        ("RAFTKV_REQUIREPASS=node RAFTKV_USER=ann RAFTKV_PASSWORD=p", Login("ann", "p")),
    ],
)
def test_variables_supply_what_a_configuration_file_omits(
    parse: Parse, tmp_path: Path, variables: str, login: Login
) -> None:
    """A node in a container is often configured in both ways."""
    (tmp_path / "node.toml").write_text('bind = "10.0.0.1"\n')
    options = parse(f"RAFTKV_PORT=7002 {variables} --config {tmp_path}/node.toml")
    assert [str(each) for each in options.addresses] == ["10.0.0.1:7002"]
    assert options.with_login(lambda given: given) == login


@pytest.mark.parametrize(("option", "port", "has_tls"), [("", 7005, False), ("--tls", 7105, True)])
def test_tls_selects_the_tls_port_of_a_node_that_has_both(
    parse: Parse, tmp_path: Path, option: str, port: int, has_tls: bool
) -> None:
    lines = [f'{name} = "{path}"' for name, path in Authority(tmp_path).issue().items()]
    (tmp_path / "node.toml").write_text("\n".join([*lines, "port = 7005", "tls_port = 7105"]))
    (address,) = parse(f"--config {tmp_path}/node.toml {option}").addresses
    assert (address.port, address.tls is not None) == (port, has_tls)


def test_a_configuration_file_is_checked_against_the_memory_that_the_node_has(
    parse: Parse, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.server.core.config.memory.available_memory", lambda _root, _bytes: 64 << 30)
    (tmp_path / "node.toml").write_text('proto_max_bulk_len = "512mb"\n')
    assert [str(each) for each in parse(f"--config {tmp_path}/node.toml").addresses] == ["127.0.0.1:7001"]


def test_a_configuration_file_that_is_missing_or_invalid_is_named(parse: Parse, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    with pytest.raises(ConfigError, match=r"node\.toml: cannot be read"):
        assert parse(f"--config {path}").addresses
    path.write_text("prot = 1")
    with pytest.raises(ConfigError, match=r"node\.toml: .*prot"):
        assert parse(f"--config {path}").addresses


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
