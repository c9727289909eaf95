"""Serves a node's HTTP port: health, metrics and the console, and decides who may use the API.

The port opens before the node reads its data, so health checks are answered while it waits for its cluster.

A web page that the operator visits can make the browser send requests here, also to 127.0.0.1:

* From another origin. The browser then sends the page's origin, and the request is refused.
* From a page whose host name an attacker points at this node (DNS rebinding). The attacker knows no
  password. So requests without one must use a host name that this node knows.

There are no cookies, so other pages have no login to borrow.
"""

from __future__ import annotations

import base64
import ipaddress
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from importlib.resources import files
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from raftkv.commands.users.login import with_passwords
from raftkv.config.members import join_address
from raftkv.http.api import ROUTES, ApiHandler, json_response
from raftkv.http.caller import Caller, HttpRefusal
from raftkv.http.connections import REQUEST_SECONDS, HttpConnection, HttpConnections
from raftkv.http.overview import Overview, cluster_status
from raftkv.node.metrics.page import render_metrics
from raftkv.node.node import RunningNode
from raftkv.node.parts import Parts
from raftkv.transport.acceptor import AcceptLimits, Acceptor, bind_socket

log = logging.getLogger(__name__)

#: Limits of a request's header: the length of each line, and their number.
LINE_BYTES_MAX: Final = 8190
LINES_MAX: Final = 64

_HEADERS: Final = {
    "Server": "raftkv",
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_CONTENT_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}


@asynccontextmanager
async def serve_http(node: RunningNode) -> AsyncIterator[None]:
    """Serve the node's HTTP port while the block runs. Raises OSError."""
    config, connections = node.config, HttpConnections()
    host = config.http_bind or config.bind
    with (
        closing(bind_socket(host, config.http_port, "http_bind and http_port")) as bound,
        closing(Overview()) as overview,
    ):
        runner = web.AppRunner(
            _Site(node, connections, overview).application(),
            handler_cancellation=True,
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=LINES_MAX,
            read_bufsize=64 << 10,
            access_log=None,
            # aiohttp logs each malformed request, with lines of its header that may hold a password.
            logger=logging.Logger("aiohttp", logging.CRITICAL),
        )
        await runner.setup()
        assert runner.server is not None, "the runner is not set up"
        listener = Acceptor(
            bound,
            partial(HttpConnection, connections, runner.server),
            lambda: node.secrets.certificates.anonymous if config.http_tls else None,
            AcceptLimits(grace_s=0.25),  # health checks do not wait long
        )
        log.info(
            "accepting %s at %s", "HTTPS" if config.http_tls else "HTTP", join_address(host, config.http_port)
        )
        try:
            yield
        finally:
            await listener.close()
            connections.abort_all()
            await runner.cleanup()


class _Site:
    """The routes, and the middleware that handles deadlines and errors."""

    def __init__(self, node: RunningNode, connections: HttpConnections, overview: Overview) -> None:
        self._node, self._connections, self._overview = node, connections, overview

    def application(self) -> web.Application:
        app = web.Application(middlewares=[self._answer])
        app.on_response_prepare.append(_add_headers)
        for path in ("/livez", "/readyz", "/leader", "/replica"):
            app.router.add_get(path, self._health)
        app.router.add_get("/metrics", self._metrics)
        for method, path, handler in (
            *ROUTES,
            ("GET", "/v1/status", self._status),
            ("GET", "/v1/console", self._status),
        ):
            app.router.add_route(method, path, partial(self._api, handler))
        for file in files(__package__).joinpath("console").iterdir():
            send = partial(_send_file, file.read_bytes(), _CONTENT_TYPES[file.name.rpartition(".")[2]])
            app.router.add_get("/" + file.name.removesuffix("index.html"), send)
        return app

    @web.middleware
    async def _answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Run a request and send its response, within the limits of its connection."""
        connection = _connection_of(request)
        connection.allow(REQUEST_SECONDS)
        try:
            try:
                response = await handler(request)
            except HttpRefusal as refusal:
                response = _error_response(refusal)
            except web.HTTPException as refusal:  # no route has this path, or this method
                response = _error_response(HttpRefusal(f"ERR {refusal.reason.lower()}", refusal.status))
                if "Allow" in refusal.headers:
                    response.headers["Allow"] = refusal.headers["Allow"]
            except ConnectionError:
                raise
            except Exception:  # a bug must not affect other connections
                log.exception("an HTTP request failed")
                response = _error_response(HttpRefusal("UNKNOWN internal error", 500))
            await response.prepare(request)
            await response.write_eof()
            return response
        finally:
            self._connections.busy.pop(connection, None)
            connection.allow(REQUEST_SECONDS)

    def _parts(self) -> Parts:
        if self._node.parts is None:
            raise HttpRefusal("LOADING this node is starting, or waits for the other nodes")
        return self._node.parts

    # -- health and metrics -----------------------------------------------------------------

    async def _health(self, request: web.Request) -> web.Response:
        """Answer 200 or 503, with a short reason. It needs no login, so it reveals no data."""
        parts, path = self._node.parts, request.path
        if path == "/livez":
            complaint = ""
        elif parts is None:
            complaint = "starting"
        elif path == "/leader" and not parts.group.is_serving:
            complaint = "not the leader"
        elif path == "/replica" and parts.group.is_leader:
            complaint = "not a replica"
        else:
            complaint = parts.unready_reason()
        return web.Response(status=503 if complaint else 200, text=f"{complaint or 'ok'}\n")

    async def _metrics(self, request: web.Request) -> web.Response:
        parts = self._parts()
        _check_origin(request, parts)  # but not the host: Prometheus uses any name that leads here
        if not parts.settings.config.http_metrics_open:
            async with self._logged_in(request) as caller:
                caller.check(b"info")
        return web.Response(body=render_metrics(parts), headers={"Content-Type": _METRICS_TYPE})

    # -- the API ----------------------------------------------------------------------------

    async def _api(self, handler: ApiHandler, request: web.Request) -> web.StreamResponse:
        parts = self._parts()
        _check_origin(request, parts)
        async with self._logged_in(request) as caller:
            if "Authorization" not in request.headers or with_passwords(parts, caller.session.user).is_nopass:
                _check_host(request, parts)
            return await handler(request, caller)

    @asynccontextmanager
    async def _logged_in(self, request: web.Request) -> AsyncIterator[Caller]:
        """Provide a client that is logged in as the request's user. Raises HttpRefusal."""
        maybe_hold = partial(self._connections.maybe_hold, _connection_of(request))
        assert request.transport is not None, "the connection was open a moment ago"
        with closing(Caller(self._parts(), request.transport, maybe_hold)) as caller:
            await caller.log_in(_credentials_of(request))
            yield caller

    async def _status(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Answer /v1/status, or /v1/console, which adds the charts, slow commands and events."""
        caller.check(b"raft", b"info")
        if self._node.reports is None:
            raise HttpRefusal("TRYAGAIN this node is stopping")
        reports = await self._overview.reports(self._node.reports)
        status = cluster_status(caller.parts.status(), reports)
        if request.path == "/v1/console":
            status["user"] = caller.session.user.name.decode(errors="replace")
            status["activity"] = [
                {"id": each.node_id, "time_ms": each.time_ms, "samples": each.samples}
                for each in reports.values()
            ]
            if caller.may(b"slowlog", b"get"):  # both show other users' keys or addresses
                status["slow"] = {each.node_id: each.slow for each in reports.values()}
                status["events"] = self._overview.events()
        return json_response(status)


def _connection_of(request: web.Request) -> HttpConnection:
    connection = None if request.transport is None else request.transport.get_protocol()
    if not isinstance(connection, HttpConnection):
        raise ConnectionResetError("the client has left")
    return connection


def _credentials_of(request: web.Request) -> tuple[bytes, bytes] | None:
    """Return the user's name and password from Basic authentication, or None if there is none."""
    if "Authorization" not in request.headers:
        return None
    scheme, _, encoded = request.headers["Authorization"].partition(" ")
    try:
        name, colon, password = base64.b64decode(encoded.strip(), validate=True).partition(b":")
    except ValueError:
        colon = b""
    if scheme.lower() != "basic" or not colon:
        raise HttpRefusal("NOAUTH the header Authorization must have the scheme Basic, with user:password")
    return name or b"default", password


def _check_origin(request: web.Request, parts: Parts) -> None:
    """Refuse a request that a page of another origin has made."""
    host, origin = request.headers.get("Host", "").lower(), request.headers.get("Origin")
    # Behind a proxy, Host may be the address of this node while Origin is that of the proxy.
    allowed = {host, *parts.settings.config.http_host_names} - {""}
    is_foreign = origin is not None and origin.lower().partition("://")[2] not in allowed
    if is_foreign or request.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
        raise HttpRefusal("NOPERM requests from pages of other origins are refused")


def _check_host(request: web.Request, parts: Parts) -> None:
    """Refuse a host name that a stranger may have pointed at this node."""
    host = request.headers.get("Host", "localhost").lower()
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    known = {"localhost", *parts.settings.config.http_host_names}
    known.update(member.host.lower() for member in parts.roster.members)
    if host not in known and name not in known:
        try:
            ipaddress.ip_address(name)
        except ValueError:
            raise HttpRefusal("NOPERM without a password, the host name must be in http_hosts") from None


def _error_response(refusal: HttpRefusal) -> web.Response:
    fields = {"error": str(refusal).encode(errors="replace").decode()}
    if str(refusal).startswith("UNKNOWN "):
        fields["outcome"] = "unknown"
    response = json_response(fields, status=refusal.status)
    if refusal.status == 401:
        # With the scheme Basic, a browser would store the login and add it to other pages' requests.
        response.headers["WWW-Authenticate"] = 'Login realm="raftkv"'
    elif refusal.status == 503:
        response.headers["Retry-After"] = "1"
    return response


async def _send_file(content: bytes, content_type: str, _request: web.Request) -> web.Response:
    return web.Response(body=content, content_type=content_type, charset="utf-8")


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
