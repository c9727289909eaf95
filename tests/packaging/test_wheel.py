"""The wheel: what it contains, and a node that runs from it on each supported Python."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.packaging.containers import output_of
from tests.support.cluster import CHECKOUT
from tests.support.ports import free_ports
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.support.wire import NoAnswer, Wire, ask

UVX = Path(sys.executable).with_name("uvx")
CLASSIFIERS = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["classifiers"]


def _python(version: str) -> object:
    """Return an interpreter as a test parameter. pyenv's shims in PATH only run the selected version."""
    program = str(next(Path.home().glob(f".pyenv/versions/{version}.*/bin/python"), f"python{version}"))
    return pytest.param(program, id=version, marks=pytest.mark.needs_tool(program))


PYTHONS = [_python(version) for version in re.findall(r"Python :: (3\.\d+)", " ".join(CLASSIFIERS))]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the files that the image is built from. Leftovers of earlier builds are not in it."""
    folder = tmp_path_factory.mktemp("source")
    build_stage = (CHECKOUT / "docker/Dockerfile").read_text().split("\nFROM ")[1]
    for name in " ".join(re.findall(r"^COPY (.*) \S+$", build_stage, re.M)).split():
        if (CHECKOUT / name).is_dir():
            shutil.copytree(CHECKOUT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(CHECKOUT / name, folder)
    return folder


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel."""
    folder = tmp_path_factory.mktemp("wheel")
    output_of(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, source)
    (built,) = folder.iterdir()
    return built


def check_node(command: list[str | Path], directory: Path) -> None:
    """Start a node, and use commands that need the package's data files and each compiled dependency."""
    port, peer_port = free_ports(2)
    environment = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
    arguments = ["serve", f"--port={port}", f"--peer-port={peer_port}"]
    node = subprocess.Popen([*command, *arguments], cwd=directory, env=environment)

    def is_written() -> bool:
        assert node.poll() is None, "the node has ended"
        try:
            return ask(port, "SET", "greeting", "hello") == b"OK"
        except NoAnswer:
            return False

    try:
        wait_until(is_written, "the first write")
        with Wire(port) as wire:
            assert wire.call("GET", "greeting") == b"hello"
            assert wire.call("EVAL", "return cjson.encode{redis.call('GET', KEYS[1])}", 1, "greeting") == (
                b'["hello"]'
            )
            assert b"summary" in wire.call("COMMAND", "DOCS", "GET")[1]
    finally:
        node.terminate()  # uvx would not pass SIGKILL on
        code = node.wait(SECONDS_MAX)
    assert code == 0


def test_wheel_has_every_file_of_the_package(source: Path, wheel: Path) -> None:
    """Files other than Python's must be listed as package-data in pyproject.toml."""
    files = {str(path.relative_to(source)) for path in (source / "raftkv").rglob("*") if path.is_file()}
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == files


@pytest.mark.parametrize("python", PYTHONS)
def test_node_runs_after_pip_install(python: str, wheel: Path, tmp_path: Path) -> None:
    """The environment is empty. No dependency may need a compiler."""
    venv = tmp_path / "venv"
    output_of(python, "-m", "venv", "--without-pip", venv)
    pip = (sys.executable, "-m", "pip", "--python", venv)
    output_of(*pip, "install", "--no-compile", "--only-binary=:all:", wheel)
    check_node([venv / "bin/raftkv"], tmp_path)


@pytest.mark.parametrize("python", PYTHONS)
def test_node_runs_with_uvx(python: str, source: Path, tmp_path: Path) -> None:
    """From a folder, as docs/operate/install.md shows."""
    options = ("--quiet", "--no-python-downloads", "--python", python)
    check_node([UVX, *options, "--from", source, "raftkv"], tmp_path)
