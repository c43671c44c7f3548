"""The HTTP port: probes, metrics, the dashboard's pages and their JSON. docs/security.md has the rules.

Importing this module loads aiohttp, so a node imports it only if it has an `http_bind`.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from importlib.resources import files
from typing import Any, Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from cache.cluster.config.checks import is_loopback
from cache.cluster.ids import Address
from cache.cluster.monitoring.prometheus import CONTENT_TYPE
from cache.cluster.net.credentials import user_token
from cache.cluster.net.inherited import let_go
from cache.cluster.net.sockets import serve_setting
from cache.errors import CacheError, CodecError, ConfigError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

Endpoint = Callable[[Mapping[str, Any]], Awaitable[object]]  # Any: JSON values
"""Takes the query of a GET, or the body of a POST with its sender in `by`, and returns JSON values.

It raises `ConfigError` or `CodecError` for bad input, and another `CacheError` if the cluster cannot respond.
"""

PAGES: Final = {"/": "index.html", "/index.html": "index.html", "/runs.html": "runs.html"}

CONNECTIONS_MAX: Final = 128
"""Open connections. One more closes the oldest, so that idle ones cannot lock a probe out."""

BODY_BYTES_MAX: Final = 64 * 1024
BODY_TIMEOUT: Final = 10.0

REQUEST_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
REQUEST_LINES_MAX: Final = 1024
"""Limits of a connection's only request. Lines are limited, because tiny chunks are slow to parse."""

POLICY: Final = (
    "default-src 'none'; connect-src 'self'; img-src data:; style-src 'unsafe-inline';"
    " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
HEADERS: Final = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class HttpPort:
    """Serves HTTP on one address.

    Args:
        token: the bearer token for everything but the probes and the empty pages. Without one, only requests
            for a loopback host are served, `/metrics` is open, and the rest needs the user's own token.
        why_unready: returns the reason why `/readyz` fails, or None.
        metrics: returns the text of `/metrics`.
        reads, changes: the endpoints below `/api/`, by name, for GET and for POST.
    """

    def __init__(
        self,
        *,
        token: str | None,
        why_unready: Callable[[], str | None],
        metrics: Callable[[], Awaitable[str]],
        reads: Mapping[str, Endpoint],
        changes: Mapping[str, Endpoint],
    ) -> None:
        self._token = token
        self._why_unready = why_unready
        self._metrics = metrics
        self._reads = reads
        self._changes = changes
        self._listener: asyncio.Server | None = None
        self._server = web.Server(self._handle)

    async def start(self, bind: Address) -> Address:
        """Listen; return the bound address.

        Raises:
            OSError: the address cannot be bound.
        """
        self._listener, bound = await serve_setting(self._accept, "http_bind", bind)
        watch(self, HttpPort._forked)
        logger.info("http.serving address=%s", bound)
        return bound

    async def close(self) -> None:
        """Stop listening and close every connection; idempotent."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
            for transport in self._transports():
                transport.abort()
            await self._server.shutdown(0.1)

    def _accept(self) -> asyncio.Protocol:
        for transport in self._transports()[: 1 - CONNECTIONS_MAX]:
            transport.abort()
        return _Connection(self._server)

    def _transports(self) -> list[asyncio.Transport]:
        return [one.transport for one in self._server.connections if one.transport is not None]

    def _forked(self) -> None:
        """Release the inherited sockets in a forked child, because they belong to the parent."""
        if self._listener is not None:
            streams = (one.get_extra_info("socket") for one in self._transports())
            let_go([*self._listener.sockets, *filter(None, streams)])
            self._listener = None

    # -- requests ----------------------------------------------------------------------------

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        try:
            response = await self._respond(request)
        except web.HTTPException as rejection:
            response = web.Response(status=rejection.status, text=f"{rejection.text}\n")
        except (ConfigError, CodecError) as error:
            response = web.Response(status=400, text=f"{error}\n")
        except CacheError as error:
            response = web.Response(status=503, text=f"{error}\n")
        if response.status == 401:
            response.headers["WWW-Authenticate"] = "Bearer"
        response.headers.update(HEADERS)
        response.headers.setdefault("Content-Security-Policy", POLICY)
        response.force_close()  # See `REQUEST_BYTES_MAX`.
        return response

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        path, is_read = request.path, request.method in ("GET", "HEAD")
        if is_read and path in ("/livez", "/readyz"):
            reason = self._why_unready() if path == "/readyz" else None
            return web.Response(status=503 if reason else 200, text=f"{reason or 'ok'}\n")
        if self._token is None and not is_loopback(_host_name(request)):
            # A web page could point its own host name at this machine, and then read the responses.
            raise web.HTTPForbidden(text="foreign Host header: use localhost, or set http_token")
        if is_read and path in PAGES:
            return _page(PAGES[path])
        if self._token is not None or path != "/metrics":  # Metrics name no key.
            self._check_token(request)
        if is_read and path == "/metrics":
            text = await self._metrics()
            return web.Response(body=text.encode(), headers={"Content-Type": CONTENT_TYPE})
        name = path.removeprefix("/api/")
        if is_read and name in self._reads:
            return web.json_response(await self._reads[name](request.query))
        if request.method == "POST" and name in self._changes:
            body = await self._checked_body(request)
            said = await self._changes[name](body | {"by": request.remote})
            logger.warning("http.changed action=%s by=%s: %r", name, request.remote, said)
            return web.json_response({"said": said})
        raise web.HTTPNotFound(text="no such path for this method; try GET /, /metrics or /readyz")

    def _check_token(self, request: web.BaseRequest) -> None:
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        given = token.encode(errors="replace") if scheme.lower() == "bearer" else b""
        if not hmac.compare_digest(given, (self._token or user_token()).encode()):
            which = "the http_token" if self._token else "the output of `cache token`"
            raise web.HTTPUnauthorized(text=f"send {which} as `Authorization: Bearer TOKEN`")

    async def _checked_body(self, request: web.BaseRequest) -> dict[str, Any]:  # Any: JSON values
        """Return the body of a change. Any web page can send a plain form, even to a loopback address."""
        if request.headers.get("Origin") not in (
            f"http://{request.host}",
            f"https://{request.host}",
        ):
            raise web.HTTPForbidden(text="changes need the Origin header of this server")
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType(text="changes need Content-Type: application/json")
        if not 0 < (length := request.content_length or 0) <= BODY_BYTES_MAX:
            raise ConfigError(f"the body needs a Content-Length of 1 to {BODY_BYTES_MAX} bytes")
        try:
            async with time_limit(BODY_TIMEOUT):
                body = json.loads(await request.content.readexactly(length))
        except ValueError as error:
            raise ConfigError(f"the body is not JSON: {error}") from None
        except (TimeoutError, EOFError, RecursionError):
            raise ConfigError("the body is incomplete, or nested too deeply") from None
        if not isinstance(body, dict):
            raise ConfigError("the body must be a JSON object")
        return body


class _Connection(web.RequestHandler):
    """Limits the memory and the time that an unauthenticated peer costs before the token is checked."""

    def __init__(self, server: web.Server) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # aiohttp documents None for "off".
            logger=_quiet_logger(),
            auto_decompress=False,
        )
        self._size_bytes = self._line_count = 0

    def data_received(self, data: bytes) -> None:
        self._size_bytes += len(data)
        self._line_count += data.count(b"\n")
        if self._size_bytes <= REQUEST_BYTES_MAX and self._line_count <= REQUEST_LINES_MAX:
            super().data_received(data)
        elif self.transport is not None:
            self.transport.abort()


def _host_name(request: web.BaseRequest) -> str:
    return re.sub(r":\d+$", "", request.headers.get("Host", "")).strip("[]").lower()


def _page(name: str) -> web.Response:
    """Return a page with its shared parts, and a policy that lets only its own script run."""
    text, style, script = (
        (files(__package__) / one).read_text("utf-8") for one in (name, "common.css", "common.js")
    )
    text = text.replace("<style>", f"<style>{style}", 1).replace("<script>", f"<script>{script}", 1)
    script = text.partition("<script>")[2].partition("</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    headers = {"Content-Security-Policy": f"{POLICY}; script-src 'sha256-{digest}'"}
    return web.Response(text=text, content_type="text/html", headers=headers)


def _quiet_logger() -> logging.Logger:
    """Return aiohttp's logger, without the tracebacks by which any peer could flood the log."""
    quiet = logger.logger.getChild("requests")
    quiet.addFilter(_is_our_fault)
    return quiet


def _is_our_fault(record: logging.LogRecord) -> bool:
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))
