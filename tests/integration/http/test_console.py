"""The console in headless Chromium. Screenshots are kept in each test's temporary directory."""

import json
import re
import shutil
import signal
import socket
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, Response, expect, sync_playwright

from raftkv.server.http.preview import BROWSER_COMMANDS
from tests.support.network.certificates import Authority
from tests.support.network.http_client import fetch, status_of
from tests.support.network.ports import free_ports
from tests.support.processes.cluster import Cluster, NodeProcess
from tests.support.processes.shards import ShardedCluster
from tests.support.waiting import SECONDS_MAX
from tests.support.wire import Wire

pytestmark = pytest.mark.needs_tool("chromium")
expect.set_options(timeout=SECONDS_MAX * 1000)

HOSTILE = "<script>document.title = 'run'</script><img src=//evil.example/x onerror=alert(1)>"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        arguments = ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
        arguments += ["--disable-background-networking", "--disable-component-update"]
        arguments += ["--host-resolver-rules=MAP evil.example 127.0.0.1"]
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=arguments)


class Visit:
    """A page, with the errors and requests that the browser has reported."""

    def __init__(self, page: Page, node: NodeProcess, url: str = "") -> None:
        self.page = page
        self.origin = url or f"http://127.0.0.1:{node.http_port}/"
        self.errors: list[str] = []
        self.urls: list[str] = []
        page.on("console", lambda message: self.errors.append(message.text))
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("dialog", lambda dialog: self.errors.append(f"a dialog: {dialog.message}"))
        page.on("request", lambda request: self.urls.append(request.url))
        page.goto(self.origin)

    def check(self) -> None:
        assert self.errors == []
        assert [url for url in self.urls if not url.startswith(self.origin)] == []


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_context(viewport={"width": 1280, "height": 900}, ignore_https_errors=True) as context:
        yield context.new_page()


def started(cluster: Cluster) -> NodeProcess:
    """Start a cluster of one node, and return the node."""
    cluster.start()
    cluster.wait_for(lambda: status_of(cluster.node(1).http_port, "/readyz") == 200, "a node that is ready")
    return cluster.node(1)


#: Returns the text of each cell that is cut off, or that is too narrow for a word or number that would fit.
_BAD_CELLS = """() => [...document.querySelectorAll("td")].filter((cell) => {
    const box = cell.getBoundingClientRect(), card = cell.closest(".card").getBoundingClientRect();
    const isSqueezed = box.height > 40 && box.width < Math.min(120, 7 * cell.textContent.length);
    return box.width && (box.right > card.right || cell.scrollWidth > cell.clientWidth + 1 || isSqueezed);
}).map((cell) => cell.textContent)"""


def check_layout(page: Page, screenshots: Path) -> None:
    """Check that all tables are readable on a phone, a tablet and a desktop, and take screenshots."""
    for width in (360, 800, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        page.screenshot(path=f"{screenshots}-{width}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.evaluate(_BAD_CELLS) == [], width


def search(page: Page, text: str) -> None:
    page.get_by_label("Pattern").fill(text)
    page.keyboard.press("Enter")


def test_new_leader_is_shown_without_a_reload(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, with_http=True) as cluster:
        old = cluster.start_and_wait()
        watched, other = (node for node in cluster.nodes if node is not old)
        visit = Visit(page, watched)
        expect(page.locator("#status")).to_have_text("Healthy: 3/3 voters up, can tolerate 1 failure")
        expect(page.locator("#sharded")).to_be_hidden()
        expect(page.locator("#throughput figcaption")).to_contain_text(re.compile(r"writes \d"))
        expect(page.locator("#found")).to_have_text("0 keys in database 0")
        old.kill()
        expect(page.locator("#status")).to_have_text("Degraded: 2/3 voters up, cannot tolerate any failures")
        expect(page.locator("#problems")).to_have_text(f"Node {old.node_id} is unreachable.")
        rows = page.locator("#nodes tr")
        expect(rows.nth(old.node_id - 1)).to_contain_text("unreachable")
        expect(rows.filter(has_text="leader")).to_have_count(1)
        expect(page.locator("#throughput .election")).not_to_have_count(0)
        expect(page.locator("#events")).to_contain_text("term")
        link_down = page.locator("#events tr").filter(
            has_text=re.compile(f"link to node {old.node_id} .* is down")
        )
        expect(link_down).to_have_count(1)
        page.emulate_media(color_scheme="dark")
        check_layout(page, tmp_path / "console")
        visit.check()
        other.kill()
        expect(page.locator("#status")).to_have_text("Unavailable: no quorum, 1/3 voters up")
        # The browser logs each poll that is refused for lack of a leader.
        visit.errors = [error for error in visit.errors if "status of 503" not in error]
        visit.check()
        assert visit.urls.count(visit.origin) == 1
        expect(page.locator("#consoles")).to_contain_text("This node reaches no other node.")
        page.get_by_role("button", name="Search").click()
        expect(page.locator("#found")).to_have_text(re.compile(r"^(The cluster|This node) [a-z ,.I]+\.$"))
        expect(page.locator("#slow-note")).to_contain_text(f"Node {other.node_id}'s entries are as of ")
        other.start()
        expect(page.locator("#found")).to_have_text("0 keys in database 0")
        expect(page.locator("#status")).to_contain_text("2/3 voters up")
        watched.kill()
        expect(page.locator("#status")).to_have_text("This node is unreachable")
        link = page.locator("#consoles a")
        expect(link).to_have_attribute("href", f"http://127.0.0.1:{other.http_port}")
        page.get_by_role("button", name="Search").click()
        expect(page.locator("#found")).to_have_text("This node is unreachable.")


def test_keys_of_all_types_are_shown_as_text(page: Page, tmp_path: Path) -> None:
    document = {"text": [HOSTILE, 'a\\",:[{'], "2": 2**63 - 1, "1": {"empty": [[], {}]}}
    shown = {
        "string": (["SET", "k:string", HOSTILE, "EX", 9000], f"string · {len(HOSTILE)} B · expires in"),
        "hash": (["HSET", "k:hash", HOSTILE, "v"], "hash · 1 field · no expiry"),
        "list": (["RPUSH", "k:list", HOSTILE, *range(200)], "list · 201 items, first 100 shown"),
        "set": (["SADD", "k:set", HOSTILE, "b"], "set · 2 members"),
        "zset": (["ZADD", "k:zset", 1.5, HOSTILE], "zset · 1 member"),
        "stream": (["XADD", "k:stream", "*", "f", HOSTILE], "stream · 1 record"),
        "json": (["JSON.SET", "k:json", "$", json.dumps(document)], "JSON · "),
        HOSTILE: (["SET", f"k:{HOSTILE}", ""], "string · 0 B"),
    }
    with Cluster(tmp_path, node_count=1, settings={"slowlog_log_slower_than": 0}, with_http=True) as cluster:
        node = started(cluster)
        others = [word for number in range(250) for word in (f"other:{number}", "")]
        binary = ["SET", {"base64": "azr/"}, {"base64": "AP8="}]
        for command in (["MSET", *others], binary, *(command for command, _ in shown.values())):
            assert fetch(node.http_port, "POST", "/v1/commands", command).status == 200
        visit = Visit(page, node)
        expect(page.locator("#slow")).to_contain_text("<script>")
        expect(page.locator("#found")).to_have_text(re.compile(r"\d+ keys so far"))
        page.get_by_label("Pattern").fill("k:*")
        page.keyboard.press("Enter")
        expect(page.locator("#found")).to_have_text("9 keys in database 0")
        for name, (_, summary) in shown.items():
            page.get_by_role("button", name=f"k:{name}", exact=True).click()
            expect(page.locator("#value .note")).to_contain_text(summary)
            expect(page.locator("#value")).to_contain_text(HOSTILE)
        page.get_by_role("button", name="k:json").click()
        expect(page.locator("#value td")).to_have_js_property("textContent", json.dumps(document, indent=2))
        page.get_by_role("button", name="k:\\xff").click()
        expect(page.locator("#value td")).to_have_text("\\x00\\xff")
        page.get_by_label("Pattern").fill("")
        page.keyboard.press("Enter")
        expect(page.locator("#found")).to_contain_text("keys so far")
        listed_count = page.locator("#keys button").count()
        page.get_by_role("button", name="More").press("Enter")
        expect(page.locator("#found")).to_have_text(re.compile(r"2\d\d keys"))
        expect(page.locator("#keys button").nth(listed_count)).to_be_focused()
        assert page.locator("main script, main img").count() == 0
        assert page.title() == "raftkv"
        visit.check()


def test_text_that_is_truncated_inside_a_character_is_still_text(page: Page, tmp_path: Path) -> None:
    values = {
        "text": (("a" + "😀" * 2000).encode(), "a" + "😀" * 1023),
        "binary": (b"\xff" * 5000, "\\xff" * 4096),
        "complete": (b"a" * 4095 + b"\xc3", "a" * 4095 + "\\xc3"),
    }
    with Cluster(tmp_path, node_count=1, with_http=True) as cluster:
        node = started(cluster)
        for key, (value, _) in values.items():
            assert node.ask("SET", key, value) == b"OK"
        visit = Visit(page, node)
        for key, (_, shown) in values.items():
            page.get_by_role("button", name=key, exact=True).click()
            expect(page.locator("#value h3")).to_have_text(key)
            assert page.locator("#value td").text_content() == shown
        visit.check()


def test_addresses_usage_and_escaped_slow_commands_are_shown(page: Page, tmp_path: Path) -> None:
    (sentinel_port,) = free_ports(1)
    settings = {"slowlog_log_slower_than": 0, "sentinel_port": sentinel_port, "sentinel_name": "shop"}
    with Cluster(tmp_path, node_count=1, settings=settings, with_http=True) as cluster:
        node = started(cluster)
        assert (
            fetch(node.http_port, "POST", "/v1/commands", ["MSET", "a", "\0\n\x1b\x85é", "b", 2]).status
            == 200
        )
        visit = Visit(page, node)
        expect(page.locator("#addresses td")).to_have_text(
            [
                *("Standalone", f"127.0.0.1:{node.standalone_port}"),
                *("Sentinel", f"127.0.0.1:{sentinel_port} master name shop"),
                *("Cluster", f"127.0.0.1:{node.port}"),
            ]
        )
        expect(page.locator("#slow")).to_contain_text(r"MSET a \x00\x0a\x1b\xc2\x85é b 2")
        headers = [text.strip() for text in page.locator("thead:has(+ #nodes) th").all_text_contents()]
        with socket.create_connection(("127.0.0.1", node.standalone_port)):
            shown = {"Keys": "2", "Data on disk": r"[\d.]+ [KM]B", "Memory": r"\d+ MB", "Clients": r"[1-9]"}
            shown |= {"CPU": r"\d+%", "Uptime": r"\d+ s"}
            for header, pattern in shown.items():
                cell = page.locator("#nodes td").nth(headers.index(header))
                expect(cell).to_have_text(re.compile(f"^{pattern}$"))
        visit.check()


def test_shards_are_shown_with_their_migrations_and_link_to_each_other(page: Page, tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 3, node_count=1, with_http=True) as cluster:
        cluster.start_and_spread()
        first, second, third = cluster.nodes
        assert second.ask("SET", "c", 1) == b"OK"
        visit = Visit(page, first)
        expect(page.locator("#status")).to_have_text(
            "Healthy: 3/3 shards up, cannot tolerate any node failures"
        )
        rows = page.locator("#shards tr")
        expect(rows.nth(1).locator("td")).to_have_text(
            [
                "shard 2",
                "ok",
                f"127.0.0.1:{second.port}",
                "1/1",
                "0",
                "1",
                re.compile("B$"),
                "5,461",
                "5461-10921",
            ]
        )
        third.kill()
        expect(page.locator("#status")).to_have_text("Unavailable in shard 3: 2/3 shards up")
        expect(page.locator("#problems")).to_contain_text("Shard 3 is down: ")
        assert isinstance(first.ask("RAFT", "SHARD", "MOVE", 3, 0, 99), int)
        expect(page.locator("#migrations")).to_contain_text("Shard 1 is migrating slots 0-99 to shard 3: ")
        check_layout(page, tmp_path / "shards")
        visit.check()
        search(page, "c")
        expect(page.locator("#found")).to_have_text("0 keys in database 0 of shard 1")
        expect(page.locator("#found-note")).to_contain_text("would be in another shard")
        page.get_by_role("link", name="shard 2").click()
        expect(page.locator("#about")).to_contain_text("shard 2 · ")
        open_key(page, "c", "string")  # although shard 3 is down


def test_login(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1, settings={"requirepass": "sésame"}, with_http=True) as cluster:
        Visit(page, started(cluster))
        page.get_by_label("Password").fill("wrong")
        page.keyboard.press("Enter")
        expect(page.locator("#login-error")).to_have_text("Invalid username or password.")
        expect(page.locator("main")).to_be_hidden()
        page.get_by_label("Password").fill("sésame")
        page.keyboard.press("Enter")
        expect(page.locator("#status")).to_have_text("Healthy: 1/1 voters up, cannot tolerate any failures")
        expect(page.locator("#found")).to_have_text("0 keys in database 0")
        assert page.context.cookies() == []
        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_label("Password")).to_be_visible()


def log_in(page: Page, user: str, password: str) -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.keyboard.press("Enter")


def test_a_user_with_a_colon_in_its_name_can_log_in(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1, with_http=True) as cluster:
        node = started(cluster)
        for user, password in (("team", "ann:a word"), ("team:ann", "a word")):
            assert node.ask("ACL", "SETUSER", user, "on", f">{password}", "+@all") == b"OK"
        Visit(page, node)
        page.locator("#open-login").click()
        log_in(page, "team:ann", "a word")
        expect(page.locator("#about")).to_contain_text("user team:ann")


def open_key(page: Page, name: str, about: str) -> None:
    page.locator("#keys").get_by_role("button", name=name, exact=True).click()
    expect(page.locator("#value h3")).to_have_text(name)
    expect(page.locator("#value p")).to_contain_text(re.compile(about))


def test_nothing_remains_of_an_ended_login(page: Page, tmp_path: Path) -> None:
    """The second user may not even see the status, so no response overwrites the first user's data."""
    with Cluster(tmp_path, node_count=1, settings={"slowlog_log_slower_than": 0}, with_http=True) as cluster:
        node = started(cluster)
        with closing(node.connect()) as admin:
            admin.call("SET", "private:key", "private value")
            admin.call("ACL", "SETUSER", "boss", "on", ">first", "+@all", "~*")
            admin.call("ACL", "SETUSER", "guest", "on", ">second")
            admin.call("ACL", "SETUSER", "default", ">closed")
            Visit(page, node)
            log_in(page, "boss", "first")
            page.get_by_label("Pattern").fill("private:*")
            open_key(page, "private:key", "string")
            assert admin.call("ACL", "DELUSER", "boss") == 1
        expect(page.locator("#login-error")).to_have_text("Your login is no longer valid.")
        log_in(page, "guest", "second")
        expect(page.locator("#problems")).to_have_text("Requires permission to run RAFT INFO.")
        assert "private" not in page.content()
        expect(page.get_by_label("Pattern")).to_have_value("")
        expect(page.locator("#slow tr, #events tr, #nodes tr, #addresses tr, figure *")).to_have_count(0)


def test_a_busy_leader_and_a_frozen_node_are_told_apart(page: Page, tmp_path: Path) -> None:
    # The pending login must outlast the freeze, so neither the page nor the node may give up on it.
    page.add_init_script("AbortSignal.timeout = () => new AbortController().signal")
    with Cluster(tmp_path, with_http=True) as cluster:
        leader = cluster.start_and_wait()
        default_wait_ms = leader.ask("CONFIG", "GET", "leader-wait-ms")[1]
        assert leader.ask("CONFIG", "SET", "leader-wait-ms", 60_000) == b"OK"
        assert leader.ask("ACL", "SETUSER", "ann", "on", ">word", "+@all", "~*") == b"OK"
        watched, other = cluster.followers()
        Visit(page, watched)
        expect(page.locator("#status")).to_contain_text("Healthy")
        expect(page.locator("#age")).to_have_text(re.compile(r"^updated \d\d:"))
        watched.signal(signal.SIGSTOP)
        expect(page.locator("#status")).to_have_text("This node is not responding")
        expect(page.locator("#age")).to_have_text(re.compile(r"last updated \d+ s ago"))
        expect(page.locator("main")).to_have_class("stale")
        page.screenshot(path=tmp_path / "frozen.png")
        page.locator("#open-login").click()
        log_in(page, "ann", "word")
        expect(page.locator("#login-progress")).to_contain_text("This node is not responding")
        watched.signal(signal.SIGCONT)
        expect(page.locator("#about")).to_contain_text("user ann")
        expect(page.locator("#status")).to_contain_text("Healthy")
        leader = cluster.wait_until_healthy()
        assert leader.ask("CONFIG", "SET", "leader-wait-ms", default_wait_ms) == b"OK"
        page = page.context.new_page()  # with the usual timeout, which a stalled follower would exceed
        Visit(page, other if leader is watched else watched)
        page.locator("#open-login").click()
        log_in(page, "ann", "word")
        expect(page.locator("#about")).to_contain_text("user ann")
        expect(page.locator("#found")).to_contain_text("0 keys")
        with socket.create_connection(("127.0.0.1", leader.port)) as client:
            client.sendall(b'EVAL "while true do end" 0\r\n')
            expect(page.locator("#nodes tr").nth(leader.node_id - 1)).to_contain_text("leader, busy")
            expect(page.locator("#status")).to_contain_text(f"leader (node {leader.node_id}) is busy, 3/3")
            expect(page.locator("#events-note")).to_contain_text("cannot confirm your permissions")
            page.screenshot(path=tmp_path / "busy.png", full_page=True)
            leader.kill()
        expect(page.locator("#problems")).to_contain_text(f"Node {leader.node_id} is unreachable.")


def test_a_restricted_user_can_log_in_learns_what_is_missing_and_loses_what_is_revoked(
    page: Page, tmp_path: Path
) -> None:
    with Cluster(tmp_path, node_count=1, settings={"slowlog_log_slower_than": 0}, with_http=True) as cluster:
        node = started(cluster)
        with closing(node.connect()) as admin:

            def run(line: str) -> None:
                assert not isinstance(admin.call(*line.split()), Exception), line

            run("ACL SETUSER boss on >first +@all ~*")
            run("AUTH boss first")
            run("SET private:key 1")
            run("ACL SETUSER reader on >second +raft|info +slowlog|get +@read ~*")
            run("ACL SETUSER default reset on nopass +ping")
            Visit(page, node)
            expect(page.locator("#problems")).to_have_text("Requires permission to run RAFT INFO.")
            log_in(page, "reader", "wrong")
            expect(page.locator("#login-error")).to_have_text("Invalid username or password.")
            run("ACL SETUSER default +raft|info")
            expect(page.locator("#status")).to_contain_text("Healthy")
            for card, commands in {
                "feeds-note": "INFO",
                "indexes-note": "FT._LIST and FT.INFO",
                "slow-note": "SLOWLOG GET",
                "events-note": "SLOWLOG GET",
                "found": "SCAN",
            }.items():
                expect(page.locator(f"#{card}")).to_have_text(f"Requires permission to run {commands}.")
            check_layout(page, tmp_path / "restricted")
            page.locator("#open-login").click()
            log_in(page, "reader", "second")
            open_key(page, "private:key", "string")
            expect(page.locator("#events tr")).not_to_have_count(0)
            run("ACL SETUSER reader -@all")
            expect(page.locator("#problems")).to_have_text("Requires permission to run RAFT INFO.")
            assert "private" not in page.content()
            expect(page.locator("main td")).to_have_count(0)


def test_keys_are_found_by_their_exact_names_and_the_list_says_when_it_is_old(
    page: Page, tmp_path: Path
) -> None:
    names = {
        "cart[42]": b"cart[42]",
        r"App\Models\User:1": rb"App\Models\User:1",
        r"bin\xff\x00*": b"bin\xff\0*",
        r"line\x0aé": "line\né".encode(),
        r"text\x41": rb"text\x41",
        r"next\xc2\x85line": "next\x85line".encode(),
        r"next\x85line": b"next\x85line",
        r"user:\xe2\x80\xae21": "user:\N{RIGHT-TO-LEFT OVERRIDE}21".encode(),
        r"user:\xe2\x80\x8b12": "user:\N{ZERO WIDTH SPACE}12".encode(),
        '""': b"",
    }
    with Cluster(tmp_path, node_count=1, with_http=True) as cluster:
        node = started(cluster)
        visit = Visit(page, node)
        expect(page.locator("#found")).to_have_text("0 keys in database 0")
        words = [
            word for key in (*names.values(), b"cart4") for word in ({"base64": b64encode(key).decode()}, 1)
        ]
        assert fetch(node.http_port, "POST", "/v1/commands", ["MSET", *words]).status == 200
        expect(page.locator("#found")).to_have_text("11 keys in database 0")
        page.locator("#keys button").first.press("ArrowDown")
        page.keyboard.press("Enter")
        expect(page.locator("#value h3")).to_have_text(page.locator("#keys button").nth(1).inner_text())
        page.keyboard.press("Tab")
        expect(page.get_by_role("button", name="Refresh")).to_be_focused()
        searches = {name: name for name in names} | {r"App\Models\U*": r"App\Models\User:1"}
        for text, name in (searches | {r"bin\xff*": r"bin\xff\x00*"}).items():
            search(page, text)
            expect(page.locator("#keys button").first).to_have_text(name)
        assert node.ask("SET", "later", 1) == b"OK"
        expect(page.locator("#found-note")).to_contain_text("Keys were added or removed since then")
        visit.check()


def test_tables_fit_a_phone_and_say_what_they_leave_out(page: Page, tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1, settings={"slowlog_log_slower_than": 0}, with_http=True) as cluster:
        node = started(cluster)
        cluster.wait_for(lambda: node.ask("RAFT", "FEED", "CREATE", "changes") == b"OK", "feeds are allowed")
        for command in (
            ["XGROUP", "CREATE", "changes", "<billing-service>", "$"],
            ["FT.CREATE", "products-by-category", "PREFIX", 1, "product:", "SCHEMA", "t", "TAG"],
            ["MSET", *(word for number in range(1300) for word in (f"other:{number}", ""))],
            ["HSET", "h:session", "last-visited-page", "/shop/" + "category/" * 20, "user", "ann"],
            ["HEXPIRE", "h:session", 7000, "FIELDS", 1, "last-visited-page"],
            ["HSET", "h:large", *(word for name in "abc" for word in (name, "x" * 500_000))],
            *[["PING"]] * 30,
        ):
            with Wire(node.standalone_port) as client:
                assert not isinstance(client.call(*command), Exception)
        visit = Visit(page, node)
        expect(page.locator("#feeds td").nth(4)).to_have_text("<billing-service>")
        expect(page.locator("#feeds td").nth(5)).to_have_text(re.compile(r"1,30\d"))
        expect(page.locator("#indexes td").last).to_have_text("done")
        expect(page.locator("#slow")).to_contain_text("MSET")
        expect(page.locator("#slow-note")).to_contain_text("10 newest and 10 slowest")
        search(page, "h:*")
        open_key(page, "h:large", "3 fields · no expiry")
        assert sorted(page.locator("#value td:first-child").all_inner_texts()) == ["a", "b", "c"]
        open_key(page, "h:session", "2 fields")
        check_layout(page, tmp_path / "tables")
        visit.check()


def test_previews_are_bounded_current_and_labeled_truly(page: Page, tmp_path: Path) -> None:
    megabyte = "x" * (1 << 20)
    with Cluster(tmp_path, node_count=1, settings={"slowlog_log_slower_than": 0}, with_http=True) as cluster:
        node = started(cluster)
        for command in (
            ["SET", "string", megabyte],
            ["RPUSH", "list", *[megabyte] * 3],
            ["SADD", "set", *(f"{number}{megabyte[:30_000]}" for number in range(100))],
            ["JSON.SET", "json", "$", json.dumps(["é" * 5000], ensure_ascii=False)],
            ["EVAL", "for n = 1, 150 do redis.call('XADD', KEYS[1], n, 'f', n) end", 1, "stream"],
            ["XADD", "wide", 1, *range(4000)],
            ["HSET", "hash", "a", 1, "b", 2],
        ):
            assert not isinstance(node.ask(*command), Exception)
        assert fetch(node.http_port, "PUT", "/v1/keys/string?db=1", b"other").status == 204
        assert fetch(node.http_port, "POST", "/v1/console/keys", ["KEYS", "*"]).status == 400
        responses: list[Response] = []
        page.on("response", lambda response: responses.append(response))
        visit = Visit(page, node)
        open_key(page, "list", "3 items, first 1 shown")
        expect(page.locator("#value td").last).to_contain_text("x… (1 MB in all)")
        open_key(page, "set", "100 members")
        open_key(page, "json", "JSON · 9.8 KB, first 4 KB shown")
        open_key(page, "stream", "150 records, newest 100 shown")
        expect(page.locator("#value td").first).to_have_text("150-0")
        open_key(page, "wide", "1 record")
        expect(page.locator("#value td").last).to_contain_text("… 976 more fields")
        assert sum(len(each.body()) for each in responses if "/keys?" in each.url) < 500_000
        assert node.ask("HEXPIRE", "hash", 7000, "FIELDS", 1, "b") == [1]
        assert node.ask("EXPIRE", "hash", 9050) == 1
        open_key(page, "hash", r"2 fields · expires in 2 h (30|29) min")
        expect(page.locator("#value td.note")).to_have_text(["no expiry", re.compile("in 1 h 5[56] min")])
        page.screenshot(path=tmp_path / "hash.png", full_page=True)
        assert node.ask("PERSIST", "hash") == 1
        page.get_by_role("button", name="Refresh").click()
        expect(page.locator("#value p")).to_contain_text("2 fields · no expiry")
        open_key(page, "string", "1 MB, first 4 KB shown · no expiry · database 0")
        page.set_viewport_size({"width": 400, "height": 400})
        page.get_by_label("Database").fill("1")
        expect(page.locator("#found")).to_have_text("1 key in database 1")
        expect(page.locator("#value")).to_be_empty()
        page.locator("#keys").evaluate("list => list.scrollIntoView({block: 'end'})")
        open_key(page, "string", "5 B · no expiry · database 1")
        expect(page.get_by_text("other", exact=True)).to_be_in_viewport(ratio=0.9)
        page.screenshot(path=tmp_path / "phone.png")
        logged = {entry[3][0].upper() for entry in node.ask("SLOWLOG", "GET", -1)}
        assert b"PERSIST" in logged
        assert not {name.lower() for name in logged} & BROWSER_COMMANDS
        visit.check()


@pytest.mark.needs_tool("haproxy")
def test_console_works_with_tls_and_under_the_path_prefix_of_a_proxy(page: Page, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    settings = {**Authority(tmp_path / "ca").issue(), "http_tls": True, "http_hosts": f"127.0.0.1:{port}"}
    with Cluster(tmp_path, node_count=1, settings=settings, with_http=True) as cluster:
        node = cluster.start_and_wait()
        assert node.ask("SET", "motto", "hello") == b"OK"
        (tmp_path / "haproxy.cfg").write_text(f"""
            listen console
                mode http
                bind 127.0.0.1:{port}
                retries 0
                http-request deny unless {{ path_beg /tools/kv/ }}
                http-request replace-path /tools/kv(/.*) \\1
                http-request set-header Host 127.0.0.1:{node.http_port}
                server node 127.0.0.1:{node.http_port} ssl verify none\n""")
        with subprocess.Popen(["haproxy", "-q", "-db", "-f", tmp_path / "haproxy.cfg"]) as proxy:
            try:
                cluster.wait_for(lambda: status_of(port, "/tools/kv/readyz") == 200, "the proxy")
                for url in (f"https://127.0.0.1:{node.http_port}/", f"http://127.0.0.1:{port}/tools/kv/"):
                    # A console that is still open polls its own address, which the next visit would record.
                    page = page.context.new_page()
                    visit = Visit(page, node, url)
                    expect(page.locator("#status")).to_contain_text("Healthy")
                    open_key(page, "motto", "string · 5 B")
                    visit.check()
                node.kill()
                expect(page.locator("#status")).to_have_text("This node is unreachable")
            finally:
                proxy.kill()


def test_attacker_page_can_neither_read_nor_write(page: Page, tmp_path: Path) -> None:
    """The attacker's host name resolves to the node, as after DNS rebinding."""
    with Cluster(tmp_path, node_count=1, with_http=True) as cluster:
        node = started(cluster)
        attacker = f"http://evil.example:{node.http_port}"
        page.goto(attacker)
        expect(page.locator("#problems")).to_contain_text("must use a host in http_hosts")
        page.route(f"{attacker}/attack", lambda route: route.fulfill(content_type="text/html", body=""))
        page.goto(f"{attacker}/attack")
        for origin in (attacker, f"http://127.0.0.1:{node.http_port}"):
            # A form with the type text/plain can make a body that is valid JSON.
            page.set_content(
                f"""<form method=post enctype=text/plain action={origin}/v1/commands>
                <input name='["SET", "planted", "' value='"]'><button>Send</button></form>"""
            )
            with page.expect_response("**/v1/commands") as answer:
                page.get_by_role("button").click()
            assert answer.value.status == 403
            page.goto(f"{attacker}/attack")
        assert node.ask("DBSIZE") == 0
