"""The systemd units, the image, the compose file and the Kubernetes manifests.

Their own tools validate them. Then nodes are started with the command line, variables and mounts that the
files describe. `containers` stands in for systemd and the container engine.
"""

from __future__ import annotations

import base64
import http.client
import json
import re
import secrets
import select
import shlex
import shutil
import socket
import sys
import tomllib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftkv import __version__
from raftkv.cli.backup.sharded import read_shards
from raftkv.engine.offline.backups import opened_backup
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.core.config.sources import config_from
from raftkv.server.core.keyspace.slots import slot_of
from tests.packaging.containers import Container, Site, has_passed_in_namespaces, output_of
from tests.support.cluster import CHECKOUT
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.support.wire import Wire, ask, error_prefix

UNITS = CHECKOUT / "ops/systemd"
DOCKERFILE = CHECKOUT / "docker/Dockerfile"
PASSWORD, BACKUP_PASSWORD = secrets.token_hex(32), secrets.token_hex(32)
SECRETS = {"requirepass": PASSWORD, "cluster.secret": secrets.token_hex(32)}


def directory_with(path: Path, files: Mapping[str, str], mode: int = 0o600) -> Path:
    """Create a directory with files of one line each."""
    path.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (path / name).write_text(f"{text}\n")
        (path / name).chmod(mode)
    return path


def status_of(address: str, port: int, path: str) -> int:
    """Return the status of an HTTP request, or 0 if the connection is refused."""
    connection = http.client.HTTPConnection(address, port, timeout=SECONDS_MAX)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except ConnectionRefusedError:
        return 0
    finally:
        connection.close()


def wait_until_ready(site: Site, http_ports: Mapping[str, int], path: str = "/readyz") -> None:
    """Wait until each of these hosts answers with 200."""

    def are_ready() -> bool:
        site.check_running()
        return all(status_of(site.addresses[name], port, path) == 200 for name, port in http_ports.items())

    wait_until(are_ready, f"{path} of all nodes")


def logged_in(site: Site, name: str, port: int) -> Wire:
    """Return a connection, after checking that it needs the password."""
    wire = Wire(port, host=site.addresses[name])
    assert error_prefix(wire.call("GET", "key")) == "NOAUTH"
    assert wire.call("AUTH", PASSWORD) == b"OK"
    return wire


def check_cluster(site: Site, ports: Mapping[str, int], announced: Mapping[str, str]) -> None:
    """One node accepts a write. The others redirect to its announced address, and have the value."""
    wires = {name: logged_in(site, name, port) for name, port in ports.items()}

    def leader_of_all() -> str | None:
        replies = {name: wire.call("SET", "key", "value") for name, wire in wires.items()}
        leaders = [name for name, reply in replies.items() if reply == b"OK"]
        targets = {str(reply).split()[-1] for reply in replies.values() if reply != b"OK"}
        return leaders[0] if len(leaders) == 1 and targets == {announced[leaders[0]]} else None

    wait_until(leader_of_all, "redirections to the leader")
    for wire in wires.values():
        with wire:
            assert wire.call("READONLY") == b"OK"
            assert wire.call("GET", "key") == b"value"


def check_sentinels(site: Site, ports: Mapping[str, int], standalone: Mapping[str, tuple[str, int]]) -> None:
    """All Sentinel ports name the same node, without a password. Its standalone port needs the password.

    `standalone` has the address that clients must be told for each node.
    """

    def named_by_all() -> str | None:
        question = ("SENTINEL", "get-master-addr-by-name", "mymaster")
        replies = [ask(port, *question, host=site.addresses[name]) for name, port in ports.items()]
        for name, (host, port) in standalone.items():
            if replies == [[host.encode(), b"%d" % port]] * len(ports):
                return name
        return None

    name = wait_until(named_by_all, "the same master at all Sentinel ports")
    assert name is not None, "a true value is not None"
    with logged_in(site, name, standalone[name][1]) as wire:
        assert wire.call("GET", "key") == b"value"


def add_backup_user(site: Site, name: str, port: int) -> None:
    """Create the user with the rules of docs/operate/members.md, and check that it can't do more."""
    (rules,) = re.findall(
        r"ACL SETUSER backup (.*) \| redis-cli", (CHECKOUT / "docs/operate/members.md").read_text()
    )
    words = shlex.split(re.sub(r"\$\(.*?\)", BACKUP_PASSWORD, rules))
    with logged_in(site, name, port) as wire:
        assert wire.call("ACL", "SETUSER", "backup", *words) == b"OK"
        assert wire.call("AUTH", "backup", BACKUP_PASSWORD) == b"OK"
        for command in (("GET", "key"), ("FLUSHALL",), ("RAFT", "DIGEST")):
            assert error_prefix(wire.call(*command)) == "NOPERM"


def node_of_backup(directory: Path) -> int:
    """Return the node from which the only backup in a directory was made."""
    (path,) = directory.glob("raftkv-*")
    with opened_backup(path) as backup:
        return backup.info.node_id


def check_two_shards(site: Site, first: tuple[str, int], second: Mapping[str, int], tool: Container) -> None:
    """Shard 2 registers, and receives a slot with its key. `tool` can run `raftkv shard` on `first`."""
    name, port = first
    slot = slot_of(b"key")
    move = replace(tool, command=[*tool.command, "move", str(slot), "--to", "2"])
    wait_until(lambda: site.run(name, move) == 0, "a move to shard 2")
    redirects = {f"MOVED {slot} {host}:{its_port}" for host, its_port in second.items()}
    with logged_in(site, name, port) as wire:
        wait_until(lambda: str(wire.call("GET", "key")) in redirects, "a redirection to shard 2")
    for host, its_port in second.items():
        with logged_in(site, host, its_port) as wire:
            assert wire.call("READONLY") == b"OK"
            wait_until(lambda: wire.call("GET", "key") == b"value", f"the key at {host}")


# --- systemd ------------------------------------------------------------------------------------


def container_of_unit(name: str, etc: Path, root: Path, instance: str = "node") -> Container:
    """Return what systemd would run. `etc` is /etc/raftkv, where the service can only read its settings."""
    text = (UNITS / name).read_text().replace("%S", "/var/lib").replace("%d", "/run/credentials")
    text = text.replace("%i", instance)
    unit = defaultdict(list)
    for key, value in re.findall(r"^(\w+)=(.*)$", text, re.M):
        unit[key].append(value)
    environment = dict(word.split("=", 1) for line in unit["Environment"] for word in shlex.split(line))
    command = re.sub(r"\$\{?(\w+)\}?", lambda found: environment[found[1]], *unit["ExecStart"])
    read_only = {f"/etc/raftkv/{instance}.toml": etc / f"{instance}.toml"}
    for credential, path in (line.split(":") for line in unit["LoadCredential"]):
        read_only[f"/run/credentials/{credential}"] = etc / Path(path).relative_to("/etc/raftkv")
    volumes = {f"/var/lib/{state}": directory_with(root / state, {}) for state in unit["StateDirectory"]}
    return Container(shlex.split(command), environment, volumes, read_only)


def has_reported_ready(site: Site, notices: socket.socket) -> bool:
    """True if the next notification to systemd has arrived, and ends the start of the service."""
    site.check_running()
    return bool(select.select([notices], [], [], 0)[0]) and b"READY=1" in notices.recv(4096).splitlines()


@pytest.mark.needs_tool("systemd-analyze")
def test_units_are_valid_and_confined(tmp_path: Path) -> None:
    """systemd only warns about a misspelt key. An exposure of 20 is 2.0 on its scale of 10."""
    units = [tmp_path / path.name for path in UNITS.glob("raftkv*")]
    for unit in units:
        unit.write_text((UNITS / unit.name).read_text().replace("/opt/raftkv", sys.prefix))
    assert output_of("systemd-analyze", "verify", *units) == ""
    output_of("systemd-analyze", "security", "--offline=true", "--threshold=20", *tmp_path.glob("*.service"))


@pytest.mark.needs_tool("bwrap")
def test_units_run_a_cluster_and_its_backup(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Each node reports that it is ready before the next one starts, as `systemctl start` requires."""
    if has_passed_in_namespaces(request, tmp_path):
        return
    example = (UNITS / "node.toml").read_text()
    config = tomllib.loads(example)
    names = [member["host"] for member in config["members"]]
    site = Site(names, tmp_path)
    for node_id, name in enumerate(names, start=1):
        own = example.replace("node_id = 1", f"node_id = {node_id}")
        files = {**SECRETS, "backup.password": BACKUP_PASSWORD, "node.toml": own}
        etc = directory_with(tmp_path / name / "etc", files)
        node = container_of_unit("raftkv@.service", etc, tmp_path / name)
        path = Path(f"/run/notify-{node_id}")  # short enough for a socket
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
            notices.bind(str(path))
            environment = {**node.environment, "NOTIFY_SOCKET": str(path)}
            site.start(
                name, replace(node, environment=environment, volumes={**node.volumes, str(path): path})
            )
            wait_until(partial(has_reported_ready, site, notices), f"READY=1 of {name}")
    wait_until_ready(site, dict.fromkeys(names, config["http_port"]))
    port = config["port"]
    check_cluster(site, dict.fromkeys(names, port), {name: f"{name}:{port}" for name in names})
    standalone = {name: (name, config["standalone_port"]) for name in names}
    check_sentinels(site, dict.fromkeys(names, config["sentinel_port"]), standalone)
    add_backup_user(site, names[0], port)
    assert site.run(names[2], container_of_unit("raftkv-backup.service", etc, tmp_path)) == 0
    assert node_of_backup(tmp_path / "raftkv-backups") == 3
    assert [site.stop(name) for name in names] == [0, 0, 0]


@pytest.mark.needs_tool("bwrap")
def test_the_unit_runs_two_shards_on_the_same_machines(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """The first one has a key before it becomes a shard."""
    if has_passed_in_namespaces(request, tmp_path):
        return
    examples = {instance: (UNITS / f"{instance}.toml").read_text() for instance in ("node", "shard2")}
    first, second = map(tomllib.loads, examples.values())
    names = [member["host"] for member in first["members"]]
    site = Site(names, tmp_path)
    for node_id, name in enumerate(names, start=1):
        for instance, example in examples.items():
            own = example.replace("node_id = 1", f"node_id = {node_id}")
            etc = directory_with(tmp_path / name / "etc", {**SECRETS, f"{instance}.toml": own})
            node = container_of_unit("raftkv@.service", etc, tmp_path / name, instance)
            assert node.environment["RAFTKV_DATA_DIR"] == tomllib.loads(own)["data_dir"]
            site.start(name, node, instance)
    wait_until_ready(site, dict.fromkeys(names, first["http_port"]))
    port = first["port"]
    check_cluster(site, dict.fromkeys(names, port), {name: f"{name}:{port}" for name in names})
    tool = Container(["/opt/raftkv/bin/raftkv", "shard"], {"RAFTKV_PASSWORD": PASSWORD})
    assert site.run(names[0], replace(tool, command=[*tool.command, "init", "--yes"])) == 0
    wait_until_ready(site, dict.fromkeys(names, second["http_port"]))
    check_two_shards(site, (names[0], port), dict.fromkeys(names, second["port"]), tool)
    assert {site.stop(name, instance) for name in names for instance in examples} == {0}


# --- Docker -------------------------------------------------------------------------------------


def instruction(name: str) -> str:
    """Return the arguments of the last such instruction in the Dockerfile."""
    return re.findall(rf"^{name} (.*)$", DOCKERFILE.read_text().replace("\\\n", ""), re.M)[-1]


def container_of_image(
    arguments: list[str] | None, environment: Mapping[str, str], **mounts: Any
) -> Container:
    """Return what the image runs with these arguments and further variables."""
    own = dict(word.split("=") for word in instruction("ENV").replace("$PATH", "/usr/bin:/bin").split())
    command = json.loads(instruction("ENTRYPOINT")) + (arguments or json.loads(instruction("CMD")))
    return Container(command, {**own, **environment}, **mounts)


def test_dockerfile_is_valid_and_gets_its_files() -> None:
    """.dockerignore excludes everything that it does not name."""
    assert output_of(Path(sys.executable).with_name("hadolint"), DOCKERFILE) == ""
    copied = " ".join(re.findall(r"^COPY (?!--from)(.*) \S+$", DOCKERFILE.read_text(), re.M)).split()
    assert set(copied) == set(re.findall(r"^!(.*)$", (CHECKOUT / ".dockerignore").read_text(), re.M))


def test_health_check_outlasts_a_busy_node() -> None:
    """Such a node answers nothing, and recovers by itself."""
    options = dict(re.findall(r"--(\w+)=(\d+)", instruction("HEALTHCHECK")))
    assert int(options["timeout"]) * int(options["retries"]) * 1000 > ServerConfig().busy_ms_max


def test_image_exposes_the_ports_that_its_node_opens() -> None:
    config = config_from({}, container_of_image(None, {}).environment, {})
    ports = (config.standalone_port, config.port, config.http_port, config.peer_port, config.sentinel_port)
    assert instruction("EXPOSE").split() == [str(port) for port in ports]


@pytest.mark.needs_tool("bwrap")
@pytest.mark.needs_tool("tini")
@pytest.mark.needs_tool("docker-compose")
def test_compose_file_runs_a_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """`config` validates the file and resolves it. The health check fails until the cluster serves."""
    if has_passed_in_namespaces(request, tmp_path):
        return
    shutil.copy(CHECKOUT / "docker/compose.yaml", tmp_path)
    directory_with(tmp_path / "secrets", SECRETS, 0o640)
    compose = json.loads(output_of("docker-compose", "config", "--format=json", cwd=tmp_path))
    site = Site(list(compose["services"]), tmp_path)
    script, installed = instruction("COPY").split()
    check = json.loads(instruction("HEALTHCHECK").partition("CMD")[2].replace(installed, "/healthcheck"))
    nodes, checks, ports, http_ports, announced = {}, {}, {}, {}, {}
    sentinel_ports = {}
    standalone = {}
    for name, service in compose["services"].items():
        nodes[name] = container_of_image(
            service.get("command"),
            service["environment"],
            volumes={v["target"]: directory_with(tmp_path / v["source"], {}) for v in service["volumes"]},
            read_only={s["target"]: compose["secrets"][s["source"]]["file"] for s in service["secrets"]},
        )
        checks[name] = Container(
            check, nodes[name].environment, read_only={"/healthcheck": CHECKOUT / script}
        )
        clients, single, sentinel, web = service["ports"]
        assert all(int(each["published"]) == each["target"] for each in service["ports"])
        sentinel_ports[name] = sentinel["target"]
        standalone[name] = single["host_ip"], single["target"]
        ports[name], http_ports[name] = clients["target"], web["target"]
        announced[name] = f"{clients['host_ip']}:{clients['published']}"
    first, *others = nodes
    assert site.run(first, checks[first]) == 1
    site.start(first, nodes[first])
    wait_until_ready(site, {first: http_ports[first]}, "/livez")
    assert site.run(first, checks[first]) == 1
    for name in others:
        site.start(name, nodes[name])
    wait_until(lambda: all(site.run(name, checks[name]) == 0 for name in nodes), "healthy containers")
    check_cluster(site, ports, announced)
    check_sentinels(site, sentinel_ports, standalone)
    assert [site.stop(name) for name in nodes] == [0, 0, 0]


# --- Kubernetes ---------------------------------------------------------------------------------


def kustomized(directory: Path, *components: str) -> list[dict[str, Any]]:
    """Return the objects of ops/kubernetes with these lines enabled. `shard2/join` is one of the overlay."""
    folder = shutil.copytree(CHECKOUT / "ops/kubernetes", directory / "kubernetes", dirs_exist_ok=True)
    directory_with(folder / "secrets", SECRETS)
    for component in components:
        overlay, _, name = component.rpartition("/")
        directory_with(folder / name / "secrets", {"password": BACKUP_PASSWORD})
        file = folder / overlay / "kustomization.yaml"
        text, count = re.subn(rf"#(  - (\.\./)?{name} )", r"\1", file.read_text())
        assert count == 1, component
        file.write_text(text)
    return list(yaml.safe_load_all(output_of("kubectl", "kustomize", folder)))


def spec_of(objects: list[dict[str, Any]], kind: str, name: str) -> Any:
    (spec,) = (each["spec"] for each in objects if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return spec


def selects(selector: dict[str, Any], labels: dict[str, str]) -> bool:
    """True if a selector matches a pod. That of a Service consists of labels."""
    if expressions := selector.get("matchExpressions"):
        return all(
            each["operator"] == "In" and labels.get(each["key"]) in each["values"] for each in expressions
        )
    return bool(selector.get("matchLabels", selector).items() <= labels.items())


def container_of_pod(
    template: dict[str, Any], name: str, objects: list[dict[str, Any]], root: Path
) -> Container:
    """Return what the kubelet would run for the template of a pod."""
    pod = template["spec"]
    metadata = template["metadata"]
    (container,) = pod["containers"]
    assert container["image"].endswith(f"/raftkv:{__version__}")
    assert f"{pod['securityContext']['runAsUser']}:{pod['securityContext']['runAsGroup']}" == instruction(
        "USER"
    )
    fields = {
        "metadata.name": name,
        "metadata.namespace": objects[0]["metadata"]["namespace"],
        "metadata.labels['apps.kubernetes.io/pod-index']": name.rpartition("-")[2],
        "metadata.labels['raftkv-shard']": metadata["labels"].get("raftkv-shard", ""),
        "metadata.annotations['raftkv-suffix']": metadata.get("annotations", {}).get("raftkv-suffix", ""),
    }
    environment: dict[str, str] = {}

    def expanded(text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], text)

    for each in container["env"]:
        path = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        environment[each["name"]] = fields[path] if path else expanded(each["value"])
    secret_of = {volume["name"]: volume.get("secret") for volume in pod["volumes"]}
    data_of = {each["metadata"]["name"]: each["data"] for each in objects if each["kind"] == "Secret"}
    volumes, read_only = {}, {}
    for mount in container["volumeMounts"]:
        folder = directory_with(root / mount["name"], {})
        if secret := secret_of.get(mount["name"]):
            for key, data in data_of[secret["secretName"]].items():
                (folder / key).write_bytes(base64.b64decode(data))
                (folder / key).chmod(secret.get("defaultMode", 0o644))
        (read_only if mount.get("readOnly") else volumes)[mount["mountPath"]] = folder
    arguments = [expanded(word) for word in container.get("args", ())]
    return container_of_image(arguments, environment, volumes=volumes, read_only=read_only)


def nodes_of(objects: list[dict[str, Any]], root: Path, name: str = "raftkv") -> dict[str, Container]:
    """Return the containers of a StatefulSet by their names in DNS."""
    spec = spec_of(objects, "StatefulSet", name)
    domain = f"{spec['serviceName']}.{objects[0]['metadata']['namespace']}.svc"
    first = spec["ordinals"]["start"]
    pods = [f"{name}-{index}" for index in range(first, first + spec["replicas"])]
    return {f"{pod}.{domain}": container_of_pod(spec["template"], pod, objects, root / pod) for pod in pods}


@pytest.mark.needs_tool("kubectl")
def test_manifests_are_valid_and_refer_to_each_other(tmp_path: Path) -> None:
    """Kubernetes itself has no schema for the PodMonitor."""
    objects = kustomized(tmp_path, "join", "backup", "monitor", "shard1", "shard2", "shard2/join")
    (tmp_path / "all.yaml").write_text(
        yaml.dump_all(each for each in objects if each["kind"] != "PodMonitor")
    )
    validator = Path(sys.executable).with_name("kubernetes-validate")
    assert "WARN" not in output_of(validator, "--strict", tmp_path / "all.yaml")
    specs = {(each["kind"], each["metadata"]["name"]): each.get("spec", each) for each in objects}
    pod = specs["StatefulSet", "raftkv"]["template"]
    port_names = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
    other_pod = specs["StatefulSet", "raftkv-shard2"]["template"]
    for (kind, name), spec in specs.items():
        own = other_pod if name.endswith("-shard2") else pod
        selectors = [spec[key] for key in ("selector", "podSelector") if key in spec]
        if kind == "StatefulSet":
            ((rule,),) = own["spec"]["affinity"]["podAntiAffinity"].values()
            selectors.append(rule["labelSelector"])
        if (kind, name) == ("NetworkPolicy", "raftkv"):
            selectors.append(spec["ingress"][0]["from"][0]["podSelector"])
        for selector in selectors:
            selected = [each for each in (pod, other_pod) if selects(selector, each["metadata"]["labels"])]
            assert selected == ([pod, other_pod] if kind in ("NetworkPolicy", "PodMonitor") else [own]), name
        own_names = {port["name"] for port in own["spec"]["containers"][0]["ports"]}
        assert set(re.findall(r'"(?:targetP|p)ort": "(\w+)"', json.dumps(spec))) <= own_names, kind
    (container,) = pod["spec"]["containers"]
    for probe in (container[key] for key in container if key.endswith("Probe")):
        assert probe["timeoutSeconds"] * probe["failureThreshold"] * 1000 > ServerConfig().busy_ms_max
    _, clients_rule = specs["NetworkPolicy", "raftkv"]["ingress"]
    assert {port["port"] for port in clients_rule["ports"]} == port_names - {"peer"}
    assert {port["name"] for port in specs["Service", "raftkv-client"]["ports"]} == port_names
    for key in specs["PodMonitor", "raftkv"]["podMetricsEndpoints"][0]["basicAuth"].values():
        assert key["key"] in specs["Secret", key["name"]]["data"]


@pytest.mark.needs_tool("kubectl")
def test_another_shard_changes_no_object_of_the_first(tmp_path: Path) -> None:
    """So its pods keep running. The new shard must bootstrap, although the first one has `join`."""
    before = kustomized(tmp_path, "join")
    after = kustomized(tmp_path, "join", "shard2")
    assert [each for each in after if not each["metadata"]["name"].endswith("-shard2")] == before
    for node in nodes_of(after, tmp_path, "raftkv-shard2").values():
        assert "RAFTKV_MEMBERS" in node.environment


@pytest.mark.needs_tool("bwrap")
@pytest.mark.needs_tool("tini")
@pytest.mark.needs_tool("kubectl")
def test_manifests_run_a_cluster_and_its_backup(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Then node 3 loses its volume. The backup takes another node, and the pod joins with a new id."""
    if has_passed_in_namespaces(request, tmp_path):
        return
    objects = kustomized(tmp_path)
    nodes = nodes_of(objects, tmp_path)
    first, second, third = nodes
    site = Site([*nodes, "job"], tmp_path)
    site.add_alias("raftkv-client.raftkv.svc", first)
    for name, container in nodes.items():
        site.start(name, container)
    (spec,) = (each["spec"]["template"]["spec"] for each in objects if each["kind"] == "StatefulSet")
    ports = {port["name"]: port["containerPort"] for port in spec["containers"][0]["ports"]}
    probe = spec["containers"][0]["readinessProbe"]["httpGet"]
    wait = partial(wait_until_ready, site, dict.fromkeys(nodes, ports[probe["port"]]), probe["path"])
    wait()
    socket.create_connection((site.addresses[first], ports["peer"])).close()
    add_backup_user(site, first, ports["standalone"])

    objects = kustomized(tmp_path, "join", "backup")
    nodes = nodes_of(objects, tmp_path)
    for name in (third, second, first):
        assert site.stop(name) == 0
        site.start(name, nodes[name])
        wait()

    assert site.stop(third) == 0
    shutil.rmtree(tmp_path / "raftkv-3/data/raftkv")
    (job,) = (each["spec"]["jobTemplate"]["spec"] for each in objects if each["kind"] == "CronJob")
    assert site.run("job", container_of_pod(job["template"], "job", objects, tmp_path / "job")) == 0
    assert node_of_backup(tmp_path / "job/backups") == 2

    assert site.run(third, nodes[third]) == 1
    (command,) = re.findall(
        r"-- (raftkv member remove .*)", (CHECKOUT / "docs/operate/install.md").read_text()
    )
    assert site.run(first, replace(nodes[first], command=command.split())) == 0
    site.start(third, nodes[third])
    wait()
    port = ports["cluster"]
    check_cluster(site, dict.fromkeys(nodes, port), {name: f"{name}:{port}" for name in nodes})
    standalone = {name: (name, ports["standalone"]) for name in nodes}
    check_sentinels(site, dict.fromkeys(nodes, ports["sentinel"]), standalone)
    with logged_in(site, third, port) as wire:
        assert b"raft_node_id:4" in wire.call("INFO", "raft").splitlines()
    assert [site.stop(name) for name in nodes] == [0, 0, 0]


@pytest.mark.needs_tool("bwrap")
@pytest.mark.needs_tool("tini")
@pytest.mark.needs_tool("kubectl")
def test_manifests_grow_a_cluster_to_two_shards(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The pods of the new shard are ready without slots. Then one of each shard gets its last settings."""
    if has_passed_in_namespaces(request, tmp_path):
        return
    objects = kustomized(tmp_path, "shard2")
    first = nodes_of(objects, tmp_path)
    second = nodes_of(objects, tmp_path, "raftkv-shard2")
    name = next(iter(first))
    site = Site([*first, *second, "job"], tmp_path)
    site.add_alias("raftkv-client.raftkv.svc", name)
    site.add_alias("raftkv-client-shard2.raftkv.svc", next(iter(second)))
    for host, container in first.items():
        site.start(host, container)
    wait_until_ready(site, dict.fromkeys(first, 8001))
    check_cluster(site, dict.fromkeys(first, 7001), {host: f"{host}:7001" for host in first})
    tool = replace(first[name], command=["raftkv", "shard"])
    assert site.run(name, replace(tool, command=[*tool.command, "init", "--yes"])) == 0
    for host, container in second.items():
        site.start(host, container)
    wait_until_ready(site, dict.fromkeys(second, 8001))

    objects = kustomized(tmp_path, "join", "backup", "shard1", "shard2", "shard2/join")
    for group in ("raftkv", "raftkv-shard2"):
        host, container = nodes_of(objects, tmp_path, group).popitem()
        assert site.stop(host) == 0
        site.start(host, container)
        wait_until_ready(site, {host: 8001})
    check_two_shards(site, (name, 7001), dict.fromkeys(second, 7001), tool)

    add_backup_user(site, name, 7001)
    job = spec_of(objects, "CronJob", "raftkv-backup")["jobTemplate"]["spec"]["template"]
    assert site.run("job", container_of_pod(job, "job", objects, tmp_path / "job")) == 0
    (path,) = (tmp_path / "job/backups").glob("raftkv-*")
    assert list(read_shards(path) or ()) == [1, 2]
    assert {site.stop(host) for host in (*first, *second)} == {0}
