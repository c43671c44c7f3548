"""A shared HTTP cache as ASGI middleware. It needs no framework."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any  # ASGI messages mix types.

from cache.api import Cache
from cache.integrations import http_rules as rules
from cache.integrations.http_guard import HttpGuard
from cache.integrations.http_store import Resource, Response

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]


class HttpCache:
    """Stores responses to GET that have `Cache-Control: public, max-age=…` or `s-maxage=…`.

    A response passes through unchanged unless its `Content-Length` is from 1 to `body_max_bytes`.
    """

    def __init__(self, app: App, cache: Cache[Any], *, body_max_bytes: int = 512 * 1024) -> None:
        self._app = app
        self._cache = cache.namespace("http")
        self._guard = HttpGuard(self._cache)
        self._body_max_bytes = body_max_bytes

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] in ("HEAD", "OPTIONS", "TRACE"):
            return await self._app(scope, receive, send)
        resource = Resource(self._cache, self._guard, scope)
        if scope["method"] != "GET":
            return await self._write(resource, scope, receive, send)
        if rules.is_bypassing(resource.request):
            return await self._app(scope, receive, send)
        if response := await resource.load():
            return await _respond(resource.request, response, send)
        try:
            return await self._app(scope, receive, self._storing(resource, send))
        finally:
            resource.release()

    async def _write(
        self, resource: Resource, scope: Message, receive: Receive, send: Send
    ) -> None:
        has_succeeded = False

        async def intercept(message: Message) -> None:
            nonlocal has_succeeded
            if message["type"] == "http.response.start" and message["status"] < 400:
                has_succeeded = True
                await resource.invalidate()
            await send(message)

        await self._app(scope, receive, intercept)
        if has_succeeded:  # It may have committed after its response, as FastAPI's dependencies do.
            await resource.invalidate()

    def _storing(self, resource: Resource, send: Send) -> Send:
        held: list[Message] = []

        async def intercept(message: Message) -> None:
            if message["type"] == "http.response.start" and not message.get("trailers"):
                headers = message["headers"] = list(message.get("headers", ()))
                size = rules.number(rules.field(headers, "content-length"))
                if 0 < size <= self._body_max_bytes and rules.lifetime(message["status"], headers):
                    held.append(message)
                    return
            if held and message["type"] == "http.response.body":
                held.append(message)
                if not message.get("more_body"):
                    response = _assemble(*held)
                    held.clear()
                    if len(response[2]) == int(rules.field(response[1], "content-length")):
                        await resource.save(response)
                    await _respond(resource.request, response, send)
                return
            while held:  # An extension, such as `pathsend`, carries the body.
                await send(held.pop(0))
            await send(message)

        return intercept


def _assemble(start: Message, *parts: Message) -> Response:
    headers, body = start["headers"], b"".join(part.get("body", b"") for part in parts)
    if not rules.field(headers, "etag"):
        # The tag is weak, because outer middleware may compress the body.
        headers.append((b"etag", f'W/"{hashlib.sha256(body).hexdigest()[:32]}"'.encode()))
    return int(start["status"]), headers, body


async def _respond(request: rules.Headers, response: Response, send: Send) -> None:
    status, headers, body = response
    if status == 200 and rules.is_unmodified(request, headers):
        status, body = 304, b""
        headers = [header for header in headers if header[0].lower() != b"content-length"]
    copied = [(name, value) for name, value in headers]  # Outer middleware may add cookies.
    await send({"type": "http.response.start", "status": status, "headers": copied})
    await send({"type": "http.response.body", "body": body})
