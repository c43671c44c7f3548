"""Client for etcd's JSON gateway. Tries the servers in turn until one responds.

Source: https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/
"""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from cache.errors import ConfigError
from cache.runtime.lookups import resolve

if TYPE_CHECKING:
    from aiohttp import ClientSession
    from aiohttp.abc import AbstractResolver

REQUEST_TIMEOUT: Final = 1.0
"""Seconds for one request, before the next server is tried."""

RESPONSE_BYTES_MAX: Final = 16 * 1024 * 1024
QUOTE_LENGTH_MAX: Final = 300

Json = dict[str, Any]  # Any: JSON
Post = Callable[[str, Json], Awaitable[Json]]
"""Posts a request to a path and returns the response. Raises `EtcdError`."""


class EtcdError(OSError):
    """Etcd did not respond, or its response is unusable."""


class _RejectedError(EtcdError):
    """A server rejected the request, and the others would do the same."""


class EtcdGateway:
    """Sends requests to the servers of one etcd cluster.

    Args:
        endpoints: URLs of the servers.
        user: name and password, if etcd requires authentication.
        ca, certificate, key: files for `https`, see `EtcdPeers`.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        user: tuple[str, str] | None = None,
        ca: str | Path | None = None,
        certificate: str | Path | None = None,
        key: str | Path | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._user = user
        self._files = (ca, certificate, key)
        self._ssl: ssl.SSLContext | bool = True
        self._token: str | None = None
        self._current = 0

    def load_tls(self) -> None:
        """Read the certificate files.

        Raises:
            ConfigError: one cannot be used.
        """
        ca, certificate, key = self._files
        if not any(url.startswith("https:") for url in self._endpoints):
            return
        try:
            self._ssl = ssl.create_default_context(cafile=ca)
            if certificate is not None:
                self._ssl.load_cert_chain(certificate, key)
        except OSError as error:  # An SSLError is one, too.
            raise ConfigError(f"EtcdPeers: a file of ca, certificate, key: {error}") from error

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Post]:
        """Yield a function that sends requests. Its connections close with the block."""
        import aiohttp  # noqa: PLC0415  # heavy

        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT)
        connector = aiohttp.TCPConnector(
            ssl=self._ssl, resolver=cast("AbstractResolver", _Resolver())
        )
        async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
            yield partial(self._request, session)

    async def _request(self, session: ClientSession, path: str, request: Json) -> Json:
        """Try the server that responded last, then the others."""
        failures = []
        for _ in self._endpoints:
            endpoint = self._endpoints[self._current]
            try:
                return await self._request_one(session, endpoint, path, request)
            except _RejectedError:
                raise
            except (OSError, TimeoutError) as error:
                failures.append(
                    str(error) if isinstance(error, EtcdError) else f"{endpoint}: {error!r}"
                )
                self._current = (self._current + 1) % len(self._endpoints)
        raise EtcdError(f"no etcd server gives a usable answer: {'; '.join(failures)}")

    async def _request_one(
        self, session: ClientSession, endpoint: str, path: str, request: Json
    ) -> Json:
        headers = {}
        if self._user is not None:
            if self._token is None:
                name, password = self._user
                who = {"name": name, "password": password}
                response = await self._post(session, endpoint + "/v3/auth/authenticate", who, {})
                self._token = str(response.get("token", ""))
            headers["Authorization"] = self._token
        return await self._post(session, endpoint + path, request, headers)

    async def _post(
        self, session: ClientSession, url: str, request: Json, headers: dict[str, str]
    ) -> Json:
        import aiohttp  # noqa: PLC0415  # heavy

        body = bytearray()
        try:
            async with session.post(
                url, json=request, headers=headers, allow_redirects=False
            ) as response:
                if 300 <= response.status < 400:  # Following it would leak the password.
                    raise EtcdError(f"{url}: redirects are not followed; name the server itself")
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > RESPONSE_BYTES_MAX:
                        raise EtcdError(f"{url}: the response is over {RESPONSE_BYTES_MAX} bytes")
        except aiohttp.ClientError as error:
            raise EtcdError(f"{url}: {error!r}") from error
        if 400 <= response.status < 500:
            # The token may have expired (401), or predate a change of any user or role (400).
            self._token = None
        content = _parse(body)
        if content is not None and response.status == 200:
            return content
        answer = quoted(body.decode("utf-8", "replace"))
        if content is None:  # Another server may answer better, so this is no rejection.
            raise EtcdError(f"{url}: {response.status} {answer}")
        kind = _RejectedError if response.status < 500 else EtcdError
        said = content.get("error") or content.get("message") or answer
        raise kind(f"{url}: {response.status} {said}")


def _parse(body: bytearray) -> Json | None:
    try:
        response = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return response if isinstance(response, dict) else None


def quoted(answer: str) -> str:
    """Return the start of an answer, with control characters escaped."""
    return repr(answer[:QUOTE_LENGTH_MAX].strip() + "…" * (len(answer) > QUOTE_LENGTH_MAX))


class _Resolver:
    """Resolves names for aiohttp, whose own resolver uses the application's default executor."""

    async def resolve(self, host: str, port: int, family: int) -> list[dict[str, object]]:
        """Return the addresses of `host` in all families."""
        common = {"hostname": host, "port": port, "proto": 0, "flags": socket.AI_NUMERICHOST}
        return [
            {**common, "host": one, "family": socket.AF_INET6 if ":" in one else socket.AF_INET}
            for one in await resolve(host)
        ]

    async def close(self) -> None:
        """Do nothing, because the resolver holds no resources."""
