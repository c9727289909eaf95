"""Runs the examples of the README, CONTRIBUTING.md and the documentation against a real cluster.

The language of a fenced block decides what happens to it:

    console   each line after `$ ` is run, and must print the lines below it; `...` matches anything
    sh        is run, and must succeed
    python    is run, and must succeed
    toml      must be a valid configuration of a node
    text      is no example: a log line, a layout or a diagram

Any other block needs one of these comments in the line before it:

    <!-- tested by tests/FOLDER/test_NAME.py -->     that test runs the block, or takes the same steps
    <!-- not run: REASON -->

The cluster is a `raftkv up` in a network namespace of its own, where the default ports are free.
The examples in docs/library need no server, and test_library_reference.py runs them. Those of the pages
"Switch from Redis" and "Grow to four shards" need more servers; test_switch.py and test_grow.py run them.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.server.config.sources import config_from
from tests.integration.cli.command import environment
from tests.packaging.test_docs import PAGES, ROOT, name_of
from tests.robustness.chaos.isolation import reason_against
from tests.support.waiting import wait_until

RUN_LANGUAGES = ("console", "sh", "python")
SERVER_PAGES = [page for page in PAGES if page.parent.name != "library"]
SWITCH_PAGE = ROOT / "docs/start/switch.md"
GROW_PAGE = ROOT / "docs/start/grow.md"
SECONDS_MAX = 300
BLOCK = re.compile(r"^(?: *<!-- ([^\n]*) -->\n)? *```(\w*)[^\n]*\n(.*?)^ *```$", re.M | re.S)

#: For all nodes, including those that an example starts.
SETTINGS = {
    # A busy machine must cause no elections and no timeouts.
    "RAFTKV_ELECTION_TIMEOUT_MS": "4000",
    "RAFTKV_LEADER_WAIT_MS": "60000",
    "RAFTKV_REQUEST_TIMEOUT_MS": "60000",
    "RAFTKV_DISK_STALL_MS": "0",
}
#: Commands that create the files which a page expects its reader to have.
PREPARATIONS = {
    "docs/operate/members.md": """echo 'data_dir = "restored"' > node.toml""",
    "docs/operate/troubleshooting.md": "raftkv backup copy && raftkv restore copy --data-dir DIR",
}


@dataclass(frozen=True)
class Block:
    """A fenced block of a page."""

    #: The comment in the line before it, or "".
    comment: str
    language: str
    code: str


def blocks_of(text: str) -> list[Block]:
    return [
        Block(comment, language, textwrap.dedent(code)) for comment, language, code in BLOCK.findall(text)
    ]


def examples_of(page: Path, *languages: str) -> list[Block]:
    """Return the blocks in these languages that no comment exempts."""
    blocks = blocks_of(page.read_text(encoding="utf-8"))
    return [block for block in blocks if block.language in languages and not block.comment]


def is_accounted_for(block: Block) -> bool:
    """True if this module checks the block, if it is no example, or if its comment is valid."""
    if block.comment.startswith("tested by "):
        return (ROOT / block.comment.removeprefix("tested by ")).is_file()
    if block.comment:
        return block.comment.startswith("not run: ")
    return block.language in (*RUN_LANGUAGES, "toml", "text")


def is_shown(output: str, shown: str) -> bool:
    """True if a command's output is what the page shows."""
    pattern = ".*".join(re.escape(part) for part in shown.strip().split("..."))
    return re.fullmatch(pattern, output.strip(), re.S) is not None


class Shell:
    """Runs commands in the namespace of the cluster."""

    def __init__(self, cluster_pid: int, directory: Path, stack: contextlib.ExitStack) -> None:
        self._enter = ["nsenter", f"--target={cluster_pid}", "--user", "--net", "--preserve-credentials"]
        self._directory = directory
        self._stack = stack

    def attempt(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._enter, *command],
            cwd=self._directory,
            env=variables(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output. redis-cli prints as on a terminal."""
        prelude = 'redis-cli() { command redis-cli --no-raw "$@"; }\n'
        done = self.attempt("bash", "-e", "-o", "pipefail", "-c", prelude + script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Run a program in the background, at most until the end of the page."""
        words = [*self._enter, "sh", "-c", f"exec {command}"]
        process = self._stack.enter_context(subprocess.Popen(words, cwd=self._directory, env=variables()))
        self._stack.callback(process.kill)
        return process

    def start_node(self, command: str) -> None:
        """Start `raftkv serve --port N`. Return once its peer port listens."""
        self.start(command)
        (port,) = re.findall(r"--port (\d+)", command)
        connect = f": < /dev/tcp/127.0.0.1/{int(port) + 10000}"
        wait_until(lambda: self.attempt("bash", "-c", connect).returncode == 0, f"{command} listens")

    def wait_for_cluster(self) -> None:
        """Wait until all three nodes are ready, for example after an example has changed the leader."""
        check = "for port in 8001 8002 8003; do curl -f localhost:$port/readyz; done"
        wait_until(lambda: self.attempt("sh", "-ec", check).returncode == 0, "all nodes are ready")

    def check(self, block: Block) -> None:
        """Run an example. Raises AssertionError if it fails, or prints something else than it shows."""
        if block.language == "python":
            done = self.attempt(sys.executable, "-c", block.code)
            assert done.returncode == 0, f"{block.code}\n{done.stderr}"
        elif block.language == "console":
            for step in re.split(r"^\$ ", block.code, flags=re.M)[1:]:
                command, _, shown = step.partition("\n")
                output = self.run(command)
                assert is_shown(output, shown), f"{command}\n{output}"
        elif block.code.startswith("raftkv serve "):
            self.start_node(block.code)
        else:
            # redis-cli exits with 0 after an error reply.
            assert "(error)" not in self.run(block.code), block.code


def variables() -> dict[str, str]:
    """Return the environment of a reader who has activated the virtual environment."""
    found = environment(**SETTINGS)
    return found | {"PATH": f"{Path(sys.executable).parent}:{found['PATH']}", "PYTHONPATH": str(ROOT)}


@contextlib.contextmanager
def running_cluster(directory: Path, up: str = "raftkv up") -> Iterator[int]:
    """Run `raftkv up` in a new network namespace. Return its process id."""
    if reason := reason_against():
        pytest.skip(reason)
    log = directory / "up.log"
    command = ["unshare", "--map-root-user", "--net", "sh", "-ec", f"ip link set lo up; exec {up}"]
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=directory, env=variables(), stdout=output, stderr=output) as process,
    ):

        def is_ready() -> bool:
            assert process.poll() is None, log.read_text()
            return "Ctrl-C" in log.read_text()

        try:
            wait_until(is_ready, "raftkv up is ready")
            yield process.pid
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, Path]]:
    """The process id and the data directory of the cluster."""
    directory = tmp_path_factory.mktemp("examples")
    with running_cluster(directory) as pid:
        yield pid, directory / "raftkv-data"


@pytest.fixture
def shell(cluster: tuple[int, Path], tmp_path: Path) -> Iterator[Shell]:
    """A shell in a new directory that has only `raftkv-data`. The cluster has no keys."""
    pid, data = cluster
    (tmp_path / "raftkv-data").symlink_to(data)
    with contextlib.ExitStack() as stack:
        shell = Shell(pid, tmp_path, stack)
        shell.wait_for_cluster()
        assert shell.run("redis-cli FLUSHALL") == "OK\n"
        yield shell


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_each_block_is_run_or_says_why_not(page: Path) -> None:
    """The docstring of this module lists the choices."""
    text = page.read_text(encoding="utf-8")
    blocks = blocks_of(text)
    assert 2 * len(blocks) == text.count("```")
    assert [block for block in blocks if not is_accounted_for(block)] == []
    assert page in SERVER_PAGES or examples_of(page, "console", "sh", "toml") == []


@pytest.mark.needs_tool("redis-cli")
@pytest.mark.needs_tool("curl")
@pytest.mark.parametrize(
    "page",
    [
        page
        for page in SERVER_PAGES
        if page not in (SWITCH_PAGE, GROW_PAGE) and examples_of(page, *RUN_LANGUAGES)
    ],
    ids=name_of,
)
def test_examples_work_in_the_order_of_their_page(page: Path, shell: Shell) -> None:
    shell.run(PREPARATIONS.get(name_of(page), ""))
    for block in examples_of(page, *RUN_LANGUAGES):
        shell.wait_for_cluster()
        shell.check(block)


@pytest.mark.parametrize("page", [page for page in SERVER_PAGES if examples_of(page, "toml")], ids=name_of)
def test_configurations_are_valid(page: Path) -> None:
    for block in examples_of(page, "toml"):
        config_from(tomllib.loads(block.code), {}, {})


@pytest.mark.needs_tool("redis-cli")
@pytest.mark.needs_tool("curl")
@pytest.mark.parametrize(
    ("language", "code"),
    [
        ("console", "$ redis-cli PING\nPANG\n"),
        ("sh", "redis-cli NOSUCH\n"),
        ("sh", "false\ntrue\n"),
        ("python", "raise SystemExit(1)\n"),
    ],
)
def test_wrong_example_is_noticed(shell: Shell, language: str, code: str) -> None:
    with pytest.raises(AssertionError):
        shell.check(Block("", language, code))


@pytest.mark.parametrize(
    "start", ["```", "```js", "<!-- tested by tests/none.py -->\n```sh", "<!-- x -->\n```sh"]
)
def test_block_that_nothing_runs_is_noticed(start: str) -> None:
    (block,) = blocks_of(f"{start}\ncode\n```\n")
    assert not is_accounted_for(block)
