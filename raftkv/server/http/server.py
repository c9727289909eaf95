"""The HTTP server: serves health checks, metrics and the console, and controls access to the API.

The port opens before the node loads its data, so health checks work while it waits for the other nodes.

A malicious web page can make the operator's browser send requests here, even to 127.0.0.1:

* Cross-origin requests carry the page's origin, and are rejected.
* With DNS rebinding, the attacker points the page's own hostname at this node. The attacker has no password,
  so requests without a password must use an allowed hostname.

No cookies are used, so other pages cannot reuse the operator's credentials.
"""

import asyncio
import base64
import ipaddress
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from importlib.resources import files
from typing import Any, Final

from aiohttp import HttpVersion11, web
from aiohttp.http import RawRequestMessage

from raftkv.engine.config.addresses import join_address
from raftkv.engine.transport.acceptor import AcceptLimits
from raftkv.server.core.acl.permissions import MAY_READ
from raftkv.server.core.clients.listener import backlog
from raftkv.server.core.session.auth import with_passwords
from raftkv.server.http.api import HEADERS, ROUTES, ApiHandler, json_response
from raftkv.server.http.caller import Caller, HttpError, HttpRedirect
from raftkv.server.http.cards import CARDS, NEEDS
from raftkv.server.http.connections import (
    DISCARD_SECONDS,
    HTTP_CONNECTIONS_MAX,
    REQUEST_SECONDS,
    HttpConnection,
    HttpConnections,
)
from raftkv.server.lifecycle import RunningNode
from raftkv.server.monitoring.collector import StatusCollector
from raftkv.server.monitoring.metrics import render_metrics
from raftkv.server.monitoring.reporter import Reporter
from raftkv.server.server import Server

log = logging.getLogger(__name__)

#: Request header limits: the maximum line length and the maximum number of lines.
LINE_BYTES_MAX: Final = 8190
LINES_MAX: Final = 64
#: aiohttp keeps an error response until the connection's next request, outside the memory budget.
_ERROR_CHARS_MAX: Final = 4096
#: How long a status request waits for the leader to confirm its login. It must answer even if the leader is
#: dead or busy, because that is what it has to report.
_CONFIRM_SECONDS: Final = 0.5

_Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]

_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_CONTENT_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}


@asynccontextmanager
async def serve_http(node: RunningNode) -> AsyncIterator[None]:
    """Run the node's HTTP server during the `async with` block. Raises OSError if it cannot bind its port."""
    # Running out of file descriptors is fatal, so HTTP gets the same share of a low limit as other listeners.
    open_max = max(2, min(HTTP_CONNECTIONS_MAX, backlog()))
    config = node.config
    connections = HttpConnections(open_max)
    node.add_long_outage_listener(connections.retire_all)
    host = config.http_bind or config.bind
    with (
        closing(await node.environment.bind_port(host, config.http_port, "http_bind and http_port")) as bound,
        closing(StatusCollector()) as collector,
    ):
        web_server = web.Server(
            _Site(node, collector).handle,
            request_factory=_make_request,
            lingering_time=0,  # `handle` discards the rest of a body
            handler_cancellation=True,
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=LINES_MAX,
            read_bufsize=64 << 10,
            access_log=None,
            # Disable aiohttp's logging of malformed requests, whose headers may contain a password.
            logger=logging.Logger("aiohttp", logging.CRITICAL),
        )
        listener = bound.listen(
            partial(HttpConnection, connections, web_server),
            lambda: node.secrets.certificates.anonymous if config.http_tls else None,
            AcceptLimits(opening_max=open_max // 2, grace_s=0.25),  # health checks have short timeouts
        )
        log.info(
            "accepting %s at %s", "HTTPS" if config.http_tls else "HTTP", join_address(host, config.http_port)
        )
        try:
            yield
        finally:
            await listener.close()
            connections.abort_all()
            await web_server.shutdown()


class _Site:
    """Routes each HTTP request to its handler, sets its deadline, and turns errors into responses."""

    def __init__(self, node: RunningNode, collector: StatusCollector) -> None:
        self._node = node
        self._collector = collector
        routes: list[tuple[str, str, _Handler]] = [
            (method, path, partial(self._api, handler))
            for method, path, handler in (*ROUTES, ("GET", f"/v1/console/({'|'.join(CARDS)})", _card))
        ]
        for path, handler in (("/v1/status", self._status), ("/v1/console", self._console)):
            routes.append(("GET", path, partial(self._api, handler, confirm_seconds=_CONFIRM_SECONDS)))
        pages: dict[str, _Handler] = {
            "/(livez|readyz|leader|replica)": self._health,
            "/metrics": self._metrics,
        }
        for file in files(__package__).joinpath("console").iterdir():
            send = partial(_send_file, file.read_bytes(), _CONTENT_TYPES[file.name.rpartition(".")[2]])
            pages[re.escape("/" + file.name.removesuffix("index.html"))] = send
        routes += [("GET", path, send) for path, send in pages.items()]
        routes += [("HEAD", path, route) for method, path, route in routes if method == "GET"]
        #: Handlers by path pattern and method. aiohttp's own router would create a reference cycle for every
        #: unknown path.
        self._routes: dict[re.Pattern[str], dict[str, _Handler]] = {}
        for method, path, route in routes:
            self._routes.setdefault(re.compile(path, re.DOTALL), {})[method] = route

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one HTTP request within its deadline, converting any error into an error response.

        Raises ConnectionError if the client disconnected before the request started.
        """
        connection = _connection_of(request)
        connection.set_timeout(REQUEST_SECONDS)
        try:
            await connection.wait_for_time_slice()
            try:
                response = await self._route(request)
            except HttpError as refusal:
                response = _error_response(refusal)
                if isinstance(refusal, HttpRedirect):
                    response.headers["Location"] = refusal.url + request.rel_url.raw_path_qs
            except ConnectionError:
                raise
            except Exception:  # a bug must not affect other connections
                log.exception("failed to handle HTTP request")
                response = _error_response(HttpError("UNKNOWN internal error", 500))
            response.headers.update(HEADERS)
            if connection.is_retired:
                response.force_close()
            await response.prepare(request)
            await response.write_eof()
            if not request.content.is_eof():
                connection.set_timeout(DISCARD_SECONDS)
                connection.is_discarding = True
                with suppress(web.RequestPayloadError):  # aiohttp then closes the connection
                    async for _ in connection.body(request):
                        pass
            return response
        except ConnectionError:
            # The client disconnected, so this response is never sent. Raising instead would leave a reference
            # cycle in aiohttp, which starts its tasks eagerly.
            connection.abort()
            return web.Response(status=500)
        finally:
            connection.set_timeout(REQUEST_SECONDS)
            connection.is_discarding = False
            connection.next_request()

    async def _route(self, request: web.BaseRequest) -> web.StreamResponse:
        path = request.rel_url.path_safe
        handlers = next((each for pattern, each in self._routes.items() if pattern.fullmatch(path)), None)
        if handlers is None:
            raise HttpError("ERR not found", 404)
        if request.method not in handlers:
            response = _error_response(HttpError("ERR method not allowed", 405))
            response.headers["Allow"] = ",".join(sorted(handlers))
            return response
        if "Expect" in request.headers and request.version == HttpVersion11:
            if request.headers["Expect"].lower() != "100-continue":
                raise HttpError("ERR unsupported Expect header; only 100-continue is supported", 417)
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        return await handlers[request.method](request)

    def _server(self) -> Server:
        if self._node.server is None:
            raise HttpError("LOADING this node is starting or waiting for the other nodes")
        return self._node.server

    # -- health and metrics -----------------------------------------------------------------

    async def _health(self, request: web.BaseRequest) -> web.Response:
        """Respond to a health check with 200, or with 503 and a short reason.

        Health checks are unauthenticated, so the response must not reveal any data.
        """
        server = self._node.server
        path = request.path
        if path == "/livez":
            problem = ""
        elif server is None:
            problem = "starting"
        elif path == "/leader" and not server.engine.group.is_serving:
            problem = "not the leader"
        elif path == "/replica" and server.engine.group.is_leader:
            problem = "not a replica"
        else:
            problem = server.unready_reason()
        return web.Response(status=503 if problem else 200, text=f"{problem or 'ok'}\n")

    async def _metrics(self, request: web.BaseRequest) -> web.Response:
        server = self._server()
        _check_origin(request, server)  # no Host check, because Prometheus may scrape by any hostname
        if not server.settings.config.http_metrics_open:
            async with self._authenticated(request) as caller:
                caller.check(b"info")
        group_status = None
        if server.engine.group.is_leader:
            group_status = await self._collector.group_status(server.probe)
            await _connection_of(request).wait_for_time_slice()
        return web.Response(
            body=render_metrics(self._server().probe, group_status), headers={"Content-Type": _METRICS_TYPE}
        )

    # -- the API ----------------------------------------------------------------------------

    async def _api(
        self, handler: ApiHandler, request: web.BaseRequest, confirm_seconds: float | None = None
    ) -> web.StreamResponse:
        server = self._server()
        _check_origin(request, server)
        async with self._authenticated(request, confirm_seconds) as caller:
            if (
                "Authorization" not in request.headers
                or with_passwords(server, caller.session.user).is_nopass
            ):
                _check_host(request, server)
            return await handler(request, caller)

    @asynccontextmanager
    async def _authenticated(
        self, request: web.BaseRequest, confirm_seconds: float | None = None
    ) -> AsyncIterator[Caller]:
        """Yield a Redis client with the request's credentials. Raises HttpError if authentication fails.

        A follower asks the leader whether its copy of the users is current. If that takes longer than
        `confirm_seconds`, it checks the credentials against that copy, as it does when there is no leader.
        """
        connection = _connection_of(request)
        transport = request.transport
        assert transport is not None, "the connection was just checked to be open"
        credentials = _credentials_of(request)
        with closing(Caller(self._server(), connection, transport)) as caller:
            try:
                async with asyncio.timeout(confirm_seconds):
                    await caller.authenticate(credentials)
            except TimeoutError:
                pass
            else:
                yield caller
                return
        with closing(Caller(self._server(), connection, transport, confirms_login=False)) as caller:
            await caller.authenticate(credentials)
            yield caller

    def _reports(self) -> Reporter:
        if self._node.reports is None:
            raise HttpError("TRYAGAIN this node is shutting down")
        return self._node.reports

    async def _status(self, _request: web.BaseRequest, caller: Caller) -> web.StreamResponse:
        """Handle GET /v1/status: respond with the health of the cluster, as RAFT INFO reveals it."""
        caller.check(b"raft", b"info")
        status = await self._collector.status(self._reports().probe)
        await caller.http.wait_for_time_slice()  # many requests may have waited for the same reports
        return json_response(status)

    async def _console(self, _request: web.BaseRequest, caller: Caller) -> web.StreamResponse:
        """Handle GET /v1/console: describe the login, and add the status, charts, slow commands and events.

        The response depends on no other node, so it contains nothing that is stored; see `cards` for that.
        """
        view: dict[str, Any] = {}
        if caller.has_permission(b"raft", b"info"):
            reports = self._reports()
            # Slow commands and events reveal keys and addresses, so a login that may be revoked gets neither.
            # Also check before waiting: the node may catch up after admitting this client with stale ACLs.
            may_see_logs = caller.session.confirms_login and caller.is_allowed(b"slowlog", b"get")
            view, activities = await asyncio.gather(
                self._collector.status(reports.probe), self._collector.activities(reports)
            )
            caller.check(b"raft", b"info")
            members = reports.probe.node.status().members
            view["consoles"] = {each.node_id: each.http_url for each in members if each.http_url}
            view["activity"] = [
                {
                    "id": each.node_id,
                    "time_ms": each.time_ms,
                    "samples": each.samples,
                    "uptime_s": each.uptime_s,
                    "cpu_percent": each.cpu_percent,
                }
                for each in activities
            ]
            if may_see_logs and caller.is_allowed(b"slowlog", b"get"):
                view["slow"] = {
                    each.node_id: {"requests": each.slow, "count": each.slow_count} for each in activities
                }
                view["events"] = self._collector.events()
            view["node_id"] = caller.server.settings.config.node_id
        user = caller.session.user
        view["user"] = user.name.decode(errors="replace")
        view["acl_version"] = user.acl_version
        view["has_all_keys"] = any(each.keys.get(b"*", 0) & MAY_READ for each in user.selectors)
        view["lacks"] = {
            part: [name for name, args in commands.items() if not caller.has_permission(*args)]
            for part, commands in NEEDS.items()
        }
        await caller.http.wait_for_time_slice()  # many requests may have waited for the same reports
        return json_response(view)


async def _card(request: web.BaseRequest, caller: Caller) -> web.StreamResponse:
    """Handle GET /v1/console/NAME. Raises HttpError if one of the card's commands fails."""
    return json_response(await CARDS[request.path.rpartition("/")[2]](caller))


def _make_request(message: RawRequestMessage, *others: Any) -> web.BaseRequest:
    """Build aiohttp's request object, first normalizing input that aiohttp decodes slowly or not at all.

    This strips the host from an absolute URL, and leading zeros from Content-Length.
    """
    if message.url.absolute:  # the host in `http://host/path`
        message = message._replace(url=message.url.relative())
    if (length := message.headers.get("Content-Length", "")).startswith("00"):  # `int` takes 4300 digits
        headers = message.headers.copy()
        headers["Content-Length"] = length.lstrip("0") or "0"
        message = message._replace(headers=type(message.headers)(headers))
    return web.BaseRequest(message, *others, loop=asyncio.get_running_loop())  # type: ignore[misc]  # `others` ends before it


def _connection_of(request: web.BaseRequest) -> HttpConnection:
    connection = None if request.transport is None else request.transport.get_protocol()
    if not isinstance(connection, HttpConnection):
        raise ConnectionResetError("client disconnected")
    return connection


def _credentials_of(request: web.BaseRequest) -> tuple[bytes, bytes] | None:
    """Return the request's username and password, or None without an Authorization header.

    The Basic scheme cannot carry a name with a colon. For such a name, the console uses the scheme Login, in
    which a space ends the name. Only the console's endpoints accept that scheme, because elsewhere the users
    "a" and "a:b" could share an idempotency key.
    """
    if "Authorization" not in request.headers:
        return None
    scheme, _, encoded = request.headers["Authorization"].partition(" ")
    is_console_login = scheme.lower() == "login" and request.path.startswith("/v1/console")
    try:
        decoded = base64.b64decode(encoded.strip(), validate=True)
    except ValueError:
        decoded = b""
    name, separator, password = decoded.partition(b" " if is_console_login else b":")
    if not separator or not (is_console_login or scheme.lower() == "basic"):
        raise HttpError("NOAUTH invalid Authorization header; expected the Basic scheme with user:password")
    return name or b"default", password


def _check_origin(request: web.BaseRequest, server: Server) -> None:
    """Raise HttpError if a browser sent the request from a page of another origin."""
    host = request.headers.get("Host", "").lower()
    origin = request.headers.get("Origin")
    # Behind a proxy, Host may be this node's address while Origin is the proxy's.
    allowed = {host, *server.settings.config.http_host_names} - {""}
    is_foreign = origin is not None and origin.lower().partition("://")[2] not in allowed
    if is_foreign or request.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
        raise HttpError("NOPERM cross-origin requests are not allowed; list a proxy's address in http_hosts")


def _check_host(request: web.BaseRequest, server: Server) -> None:
    """Raise HttpError unless the Host header is an IP address, localhost, a member, or in `http_hosts`.

    An attacker may have pointed any other name at this node (DNS rebinding).
    """
    host = request.headers.get("Host", "localhost").lower()
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    known = {"localhost", *server.settings.config.http_host_names}
    known.update(member.host.lower() for member in server.engine.address_book.members)
    if host not in known and name not in known:
        try:
            ipaddress.ip_address(name)
        except ValueError:
            raise HttpError("NOPERM requests without a password must use a host in http_hosts") from None


def _error_response(refusal: HttpError) -> web.Response:
    fields = {"error": str(refusal)[:_ERROR_CHARS_MAX].encode(errors="replace").decode()}
    if str(refusal).startswith("UNKNOWN "):
        fields["outcome"] = "unknown"
    response = json_response(fields, status=refusal.status)
    if refusal.status == 401:
        # With the Basic scheme, browsers would cache the credentials and send them for other pages too.
        response.headers["WWW-Authenticate"] = 'Login realm="raftkv"'
    elif refusal.status == 503:
        response.headers["Retry-After"] = "1"
    return response


async def _send_file(content: bytes, content_type: str, _request: web.BaseRequest) -> web.Response:
    return web.Response(body=content, content_type=content_type, charset="utf-8")
