"""`EtcdFolder`: the keys below one prefix in etcd. Each member keeps one of them alive with a lease."""

from __future__ import annotations

import base64
import math
from typing import Final, TypeVar

import msgspec

from cache.cluster.membership.discovery.etcd_gateway import EtcdError, Post, quoted
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

T = TypeVar("T")

KEYS_PER_PAGE: Final = 64
"""Keys in one response. That many of the largest heartbeats of durable work fit into `RESPONSE_BYTES_MAX`."""

KEYS_MAX: Final = 16_384
"""Keys of one folder above which no further page is read."""


class _Lease(msgspec.Struct, rename="upper"):
    id: str = ""
    ttl: int = 0


class _Renewal(msgspec.Struct):
    result: _Lease = msgspec.field(default_factory=_Lease)


class _EtcdEntry(msgspec.Struct):
    key: bytes
    value: bytes = b""
    lease: str = ""


class _Page(msgspec.Struct):
    kvs: list[_EtcdEntry] = []
    more: bool = False


class EtcdFolder:
    """One member's access to the keys `PREFIX/NAME/…`. Each method raises `OSError` if etcd fails.

    Args:
        ttl: seconds without a `publish` after which this member's key expires.
    """

    def __init__(self, prefix: str, name: str, ttl: float) -> None:
        self._path = f"{prefix.rstrip('/')}/{name}/".encode()
        self._ttl = math.ceil(ttl)
        self._lease = ""

    def __repr__(self) -> str:
        return f"<EtcdFolder {self._path.decode()}>"

    async def publish(self, post: Post, name: str, value: bytes) -> dict[str, bytes]:
        """Keep the key `name` alive with `value`, and return the result of a later `read`.

        If several members publish at the same time, at least the last one therefore sees all others.
        """
        lease = await self._renew(post)
        own, entries = (
            _EtcdEntry(self._path + name.encode(), value, lease),
            await self._entries(post),
        )
        if own not in entries:
            await post("/v3/kv/put", msgspec.to_builtins(own))
            logger.debug("etcd.registered name=%s lease=%s", name, lease)
            entries = await self._entries(post)
        return self._by_name(entries)

    async def read(self, post: Post) -> dict[str, bytes]:
        """Return the values by name. The result includes each key that exists throughout the call."""
        return self._by_name(await self._entries(post))

    async def withdraw(self, post: Post) -> None:
        """Remove this member's key. Idempotent."""
        lease, self._lease = self._lease, ""
        if lease:
            await post("/v3/lease/revoke", {"ID": lease})

    async def _renew(self, post: Post) -> str:
        if lease := self._lease:
            response = await post("/v3/lease/keepalive", {"ID": lease})
            if _parse(response, _Renewal).result.ttl > 0:
                return lease
        # The lease is kept before its key is written, so that `withdraw` also removes an unconfirmed key.
        response = await post("/v3/lease/grant", {"TTL": str(self._ttl)})
        self._lease = _parse(response, _Lease).id
        if not self._lease:  # A key without a lease would never expire.
            raise EtcdError(f"the response has no lease: {quoted(str(response))}")
        return self._lease

    async def _entries(self, post: Post) -> list[_EtcdEntry]:
        start, end = self._path, self._path[:-1] + b"0"  # "0" follows "/".
        entries: list[_EtcdEntry] = []
        while len(entries) < KEYS_MAX:
            request = {"key": _text(start), "range_end": _text(end), "limit": str(KEYS_PER_PAGE)}
            page = _parse(await post("/v3/kv/range", request), _Page)
            entries += page.kvs
            if not (page.more and page.kvs):
                break
            start = page.kvs[-1].key + b"\0"
        return entries

    def _by_name(self, entries: list[_EtcdEntry]) -> dict[str, bytes]:
        return {
            one.key.removeprefix(self._path).decode(errors="replace"): one.value for one in entries
        }


def _parse(response: object, kind: type[T]) -> T:
    try:
        return msgspec.convert(response, kind, strict=False)  # etcd sends its integers as text.
    except msgspec.ValidationError as error:
        raise EtcdError(f"the response is malformed ({error}): {quoted(str(response))}") from error


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
