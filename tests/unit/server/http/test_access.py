"""Access control and safe retries on the HTTP port of a node in this process."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkv.engine.config.settings import ConfigError
from raftkv.server.core.clients.errors import NO_LEADER
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.http import connections
from raftkv.server.http.cards import CARDS
from tests.support.network.http_client import basic, fetch
from tests.support.network.ports import free_ports
from tests.support.waiting import wait_until
from tests.unit.server.running import running_node

ADMIN = "default:sesame"


def with_node(**settings: Any) -> Callable[[Callable[[Any], None]], Callable[[Path], None]]:
    """Run the decorated test against a new node. Its argument is `fetch`, bound to the node's HTTP port."""

    def decorate(test: Callable[[Any], None]) -> Callable[[Path], None]:
        async def run(path: Path) -> None:
            (http_port,) = free_ports(1)
            async with running_node(path, http_port=http_port, **settings):
                await asyncio.to_thread(test, partial(fetch, http_port))

        return lambda tmp_path: asyncio.run(run(tmp_path))

    return decorate


@with_node(requirepass="sesame")
def test_all_but_health_and_the_page_requires_authentication(call: Any) -> None:
    wrong = (
        basic("default:wrong"),
        basic("nobody:sesame"),
        basic(ADMIN).replace("Basic", "Bearer"),
        "Basic \xe9",
        basic("default wrong").replace("Basic", "Login"),
    )
    cards = [f"/v1/console/{name}" for name in CARDS]
    for path in ("/metrics", "/v1/status", "/v1/console", "/v1/keys", "/v1/members", "/v1/leader", *cards):
        for headers in ({}, *({"Authorization": each} for each in wrong)):
            refused = call("GET", path, None, headers)
            assert refused.status == 401, (path, headers)
            assert not refused.headers["WWW-Authenticate"].startswith("Basic"), (
                "browsers would keep the login"
            )
        assert call("GET", path, None, {"Host": "any.example"}, login=ADMIN).status == 200
    login = {"Authorization": basic("default sesame").replace("Basic", "Login")}
    assert [call("GET", path, None, login).status for path in ("/v1/console", "/v1/keys")] == [200, 401]
    assert call("GET", "/livez").status == 200
    assert "frame-ancestors 'none'" in call("GET", "/").headers["Content-Security-Policy"]


@with_node(requirepass="sesame")
def test_user_has_the_permissions_of_the_same_commands(call: Any) -> None:
    rules = ["ACL", "SETUSER", "ann", "on", ">a:b", "~ann:*", "+get", "+set", "+raft|info"]
    assert call("POST", "/v1/commands", rules, login=ADMIN).json == {"result": "OK"}
    as_ann = partial(call, login="ann:a:b")
    assert as_ann("PUT", "/v1/keys/ann:1?ttl=1000", b"x").status == 204
    found = as_ann("GET", "/v1/keys/ann:1")
    assert (found.body, found.headers["X-Ttl-Ms"]) == (b"x", None)
    for request in (
        "PUT /v1/keys/bob:1",
        "DELETE /v1/keys/ann:1",
        "GET /v1/keys",
        "GET /metrics",
        "POST /v1/leader",
    ):
        assert as_ann(*request.split()).status == 403, request
    assert as_ann("GET", "/v1/console").json.keys() & {"user", "slow", "events"} == {"user"}
    assert as_ann("GET", "/v1/console").json["lacks"]["keys"] == ["SCAN"]
    call("POST", "/v1/commands", ["ACL", "SETUSER", "ann", "-raft"], login=ADMIN)
    assert as_ann("GET", "/v1/status").status == 403
    assert as_ann("GET", "/v1/console").json.keys() == {"user", "acl_version", "has_all_keys", "lacks"}
    call("POST", "/v1/commands", ["ACL", "SETUSER", "ann", "off"], login=ADMIN)
    assert as_ann("GET", "/v1/keys/ann:1").status == 401


@with_node(requirepass="sesame")
def test_the_console_lists_only_the_indexes_that_the_user_may_query(call: Any) -> None:
    def run(line: str) -> Any:
        return call("POST", "/v1/commands", line.split(), login=ADMIN).json

    def shown(login: str) -> Any:
        return {
            each.pop("name"): each for each in call("GET", "/v1/console/indexes", login=login).json["rows"]
        }

    run("HSET ann:1 t x")
    run("ACL SETUSER ann on >word ~ann:* +ft._list +ft.info")
    wait_until(lambda: run("FT.CREATE all ON JSON SCHEMA $.t TAG") == {"result": "OK"}, "indexes are allowed")
    run("FT.CREATE own PREFIX 1 ann: SCHEMA t TAG")
    wait_until(lambda: shown(ADMIN)["own"]["backfill"] is None, "the backfill ends")
    assert shown(ADMIN).keys() == {"all", "own"}
    (own,) = shown("ann:word").values()
    assert own.pop("size_bytes") > 0
    assert own == {"db": 0, "type": "hash", "documents": 1, "failures": 0, "backfill": None}
    call(
        "POST",
        "/v1/commands?db=7",
        ["FT.CREATE", "far", "PREFIX", "1", "ann:", "SCHEMA", "t", "TAG"],
        login=ADMIN,
    )
    assert shown("ann:word").keys() == {"own"}
    for login, has_all_keys in ((ADMIN, True), ("ann:word", False)):
        assert call("GET", "/v1/console", login=login).json["has_all_keys"] is has_all_keys
    run("ACL SETUSER ann +select")
    assert shown("ann:word")["far"]["db"] == 7
    run("ACL SETUSER ann -ft.info")
    assert call("GET", "/v1/console/indexes", login="ann:word").status == 403
    assert call("GET", "/v1/console", login="ann:word").json["lacks"]["indexes"] == ["FT.INFO"]


@with_node(requirepass="sesame")
def test_the_console_shows_nothing_stored_without_the_permission_for_its_commands(call: Any) -> None:
    def run(line: str) -> Any:
        return call("POST", "/v1/commands", line.split(), login=ADMIN).json

    wait_until(lambda: run("RAFT FEED CREATE secret,é") == {"result": "OK"}, "feeds are allowed")
    assert run("XGROUP CREATE secret,é secret=group $") == {"result": "OK"}
    assert run("FT.CREATE secret PREFIX 1 secret: SCHEMA t TAG") == {"result": "OK"}
    run("SET a 1")
    for rules in ("+raft|info", "+raft|info ~user:* +get +scan"):
        assert run(f"ACL SETUSER ann reset on >word {rules}") == {"result": "OK"}
        view = call("GET", "/v1/console", login="ann:word")
        assert view.json["lacks"]["feeds"] == ["INFO"]
        assert b"secret," not in view.body
        for name in CARDS:
            assert call("GET", f"/v1/console/{name}", login="ann:word").status == 403
    run("ACL SETUSER ann +info")
    (feed,) = call("GET", "/v1/console/feeds", login="ann:word").json["rows"]
    assert feed.pop("size_bytes") > 0
    assert feed == {"key": "secret,é", "db": 0, "length": 1, "slowest_group": "secret=group", "lag": 1}


@with_node(slowlog_log_slower_than=0)
def test_the_polls_of_the_console_are_not_counted_as_traffic(call: Any) -> None:
    def counters() -> list[bytes]:
        names = (b"redis_commands_total", b"raftkv_request_duration_seconds_count")
        lines = call("GET", "/metrics").body.splitlines()
        return [line for line in lines if line.startswith(names)]

    create = ["FT.CREATE", "books", "SCHEMA", "t", "TAG"]
    wait_until(lambda: call("POST", "/v1/commands", create).status == 200, "indexes are allowed")
    before = counters()
    for path in ("/v1/console", *(f"/v1/console/{name}" for name in CARDS)):
        assert call("GET", path).status == 200
    assert counters() == before
    call("POST", "/v1/commands", ["FT._LIST"])
    assert len(set(counters()) - set(before)) == 2
    logged = call("POST", "/v1/commands", ["SLOWLOG", "GET", -1]).json["result"]
    assert {entry[3][0] for entry in logged} == {"FT.CREATE", "FT._LIST"}


@with_node(requirepass="sesame")
def test_metrics_can_be_opened(call: Any) -> None:
    for word, status in (("yes", 200), ("no", 401)):
        call("POST", "/v1/commands", ["CONFIG", "SET", "http-metrics-open", word], login=ADMIN)
        assert call("GET", "/metrics").status == status


def test_protected_mode_covers_the_http_port() -> None:
    with pytest.raises(ConfigError, match=r"http_bind: .* set requirepass"):
        ServerConfig(http_port=8001, http_bind="0.0.0.0")
    assert ServerConfig(http_port=8001, http_bind="0.0.0.0", requirepass="x").http_bind == "0.0.0.0"


@with_node()
def test_dns_rebinding_and_cross_site_requests_are_rejected(call: Any) -> None:
    for headers in (
        {"Host": "evil.example:8001"},
        {"Host": "evil.example", "Origin": "http://evil.example", "Sec-Fetch-Site": "same-origin"},
        {"Host": "evil.example", "Authorization": basic("default:any")},
        {"Host": "127.0.0.1.evil.example"},
        {"Host": "localhost:8001", "Origin": "http://localhost:3000"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
    ):
        assert call("POST", "/v1/commands", ["SET", "planted", 1], headers).status == 403, headers
        assert call("GET", "/v1/keys/planted", None, headers).status == 403, headers
        assert call("GET", "/livez", None, headers).status == 200, headers
    assert call("GET", "/v1/keys/planted").status == 404


@with_node()
def test_own_names_and_those_in_http_hosts_are_accepted(call: Any) -> None:
    call("POST", "/v1/commands", ["CONFIG", "SET", "http-hosts", "KV.example, proxy.example:8443"])
    for headers in (
        {"Host": "localhost:1", "Origin": "http://localhost:1", "Sec-Fetch-Site": "same-origin"},
        {"Host": "[::1]:8001"},
        {"Host": "kv.example:8001"},
        {"Origin": "https://proxy.example:8443"},
    ):
        assert call("POST", "/v1/commands", ["PING"], headers).json == {"result": "PONG"}


@with_node()
def test_metrics_are_rejected_to_other_origins_but_not_to_unknown_host_names(call: Any) -> None:
    assert call("GET", "/metrics", None, {"Origin": "http://evil.example"}).status == 403
    assert call("GET", "/metrics", None, {"Host": "raftkv.monitoring.svc"}).status == 200


@with_node()
def test_conditions(call: Any) -> None:
    path = "/v1/keys/guarded"
    assert call("PUT", path, b"1", {"If-Match": "*"}).status == 412
    first = call("PUT", path, b"1", {"If-None-Match": "*"}).headers["ETag"]
    assert call("PUT", path, b"2", {"If-None-Match": "*"}).status == 412
    second = call("PUT", path, b"2", {"If-Match": first}).headers["ETag"]
    assert call("PUT", path, b"3", {"If-Match": first}).status == 412
    assert call("DELETE", path, None, {"If-Match": first}).status == 412
    assert call("GET", path).headers["ETag"] == second
    assert call("DELETE", path, None, {"If-Match": second}).status == 204


@with_node()
def test_each_user_has_its_own_idempotency_keys(call: Any) -> None:
    run = partial(call, "POST", "/v1/commands")

    def add_one(login: str) -> Any:
        return run(["INCR", "shared"], {"Idempotency-Key": "same"}, login=login).json

    run(["ACL", "SETUSER", "ada", "on", ">secret", "~shared", "+incr"])
    rules = "+once ~idempotency:ada:*"
    assert add_one("ada:secret") == {"error": f"NOPERM Idempotency-Key requires the ACL rules {rules}"}
    run(["ACL", "SETUSER", "ada", *rules.split()])
    assert [add_one(login)["result"] for login in ("ada:secret", "", "ada:secret", "")] == [1, 2, 1, 2]


@with_node()
def test_a_repeated_write_to_a_key_has_no_effect_for_a_day(call: Any) -> None:
    path = "/v1/keys/k"
    for _ in range(2):
        assert call("PUT", path, b"old", {"Idempotency-Key": "a"}).status == 204
        assert call("DELETE", path, None, {"Idempotency-Key": "b"}).status == 204
        call("PUT", path, b"new", {"Idempotency-Key": "c"})
    assert call("PUT", path, b"other", {"Idempotency-Key": "a"}).status == 422
    assert call("GET", path).body == b"new"
    assert round(call("POST", "/v1/commands", ["TTL", "idempotency:default:a"]).json["result"] / 3600) == 24


@with_node()
def test_error_of_a_script_that_has_written_has_its_own_status(call: Any) -> None:
    script = "redis.call('set', 'written', ARGV[1]) return redis.error_reply(ARGV[1])"
    for error in ("TRYAGAIN x", NO_LEADER.text, "MISCONF x", "NOPERM x", "WRONGTYPE x", "ERR x"):
        failed = call("POST", "/v1/commands", ["EVAL", script, 0, error])
        assert (failed.status, failed.json) == (422, {"error": error})
        assert call("GET", "/v1/keys/written").body == error.encode()


@with_node()
def test_error_of_a_function_or_a_cached_script_has_the_same_status(call: Any) -> None:
    body = "return redis.error_reply('TRYAGAIN x')"
    library = f"#!lua name=failing\nredis.register_function('fail', function() {body} end)"
    assert call("POST", "/v1/commands", ["FUNCTION", "LOAD", library]).status == 200
    sha = call("POST", "/v1/commands", ["SCRIPT", "LOAD", body]).json["result"]
    for command in ["FCALL", "fail", 0], ["EVALSHA", sha, 0]:
        assert call("POST", "/v1/commands", command).status == 422


def wait_for_watcher(command: Callable[..., Any]) -> None:
    wait_until(lambda: "blocked_clients:1" in command("INFO", "clients").json["result"], "a watcher waits")


def create_feed(call: Any, login: str = "") -> Callable[..., Any]:
    """Create the feed `changes`, and return a function that runs a command."""

    def command(*words: str) -> Any:
        return call("POST", "/v1/commands", list(words), login=login)

    wait_until(lambda: command("RAFT", "FEED", "CREATE", "changes").status == 200, "feeds are allowed")
    return command


@with_node(requirepass="sesame")
def test_a_long_poll_lists_and_follows_only_what_the_user_may_read(call: Any) -> None:
    command = create_feed(call, ADMIN)
    command("ACL", "SETUSER", "app", "on", ">secret", "+raft|watch", "~changes", "~a/*")
    command("MSET", "a/1", "one", "b/1", "hidden")
    watch = partial(call, "GET", login="app:secret")
    listing = watch("/v1/watch?feed=changes&prefix=a/").json
    path = f"/v1/watch?feed=changes&prefix=a/&position={listing.pop('position')}"
    assert listing == {"reset": True, "complete": True, "changes": [["a/1", "string", "one"]]}
    assert watch(f"{path}&wait=1").json["changes"] == []
    with ThreadPoolExecutor() as pool:
        polled = pool.submit(watch, path)
        wait_for_watcher(command)
        command("HSET", "a/2", "f", "v")
        assert polled.result().json["changes"] == [["a/2", "hash", ["f", "v"]]]
    assert watch("/v1/watch?feed=changes&prefix=b/").status == 403
    invalid = ["/v1/watch?feed=changes", f"{path}&wait=-1", f"{path}&wait=1s", f"{path}&typo=1"]
    assert [watch(each).status for each in invalid] == [400] * 4
    assert "GET /v1/watch" in command("RAFT", "WATCH", "changes", "a/", "").json["error"]


def test_long_polls_leave_room_for_other_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "LONG_POLLS_MAX", 1)

    @with_node()
    def poll(call: Any) -> None:
        command = create_feed(call)
        path = "/v1/watch?feed=changes&prefix=a"
        path += f"&position={call('GET', path).json['position']}"
        with ThreadPoolExecutor() as pool:
            polled = pool.submit(call, "GET", path)
            wait_for_watcher(command)
            assert [call("GET", each).status for each in (path, f"{path}&wait=0")] == [503, 200]
            assert command("SET", "a", "1").status == polled.result().status == 200
        wait_until(lambda: call("GET", path).status == 200, "the place is free again")

    poll(tmp_path)
