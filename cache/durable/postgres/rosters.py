"""The two places that can list the living members of an application: a table, or etcd."""

from __future__ import annotations

import base64
import math
from contextlib import AsyncExitStack
from typing import Protocol

from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.discovery.etcd_gateway import Ask
from cache.durable.postgres import statements
from cache.durable.postgres.connection import Database
from cache.errors import StorageFailedError


class Roster(Protocol):
    """Lists each member until its time to live has passed without a heartbeat. May raise `StorageError`."""

    async def beat(self, heartbeat: bytes) -> dict[str, bytes]:
        """Publish this member's heartbeat, and return those of the listed members."""
        ...

    async def count(self) -> int:
        """Return the number of listed members. This sends no heartbeat."""
        ...

    async def withdraw(self) -> None:
        """Remove this member, and free all resources."""
        ...


class TableRoster:
    """A `Roster` whose rows expire by the database's clock."""

    def __init__(self, database: Database, app: str, member: str, ttl: float) -> None:
        self._database = database
        self._values: dict[str, object] = {"app": app, "member": member, "ttl": float(ttl)}
        self._is_listed = False

    async def beat(self, heartbeat: bytes) -> dict[str, bytes]:
        """See `Roster.beat`."""
        if not self._is_listed:
            await self.withdraw()  # It also removes the rows of killed members.
            self._is_listed = True
        return dict(
            await self._database.run(statements.BEAT, self._values | {"heartbeat": heartbeat})
        )

    async def count(self) -> int:
        """See `Roster.count`."""
        return len(await self._database.run(statements.READ_MEMBERS, self._values))

    async def withdraw(self) -> None:
        """See `Roster.withdraw`."""
        await self._database.run(statements.WITHDRAW, self._values)


class EtcdRoster:
    """A `Roster` whose keys in `folder` expire with an etcd lease."""

    def __init__(self, settings: EtcdPeers, folder: str, member: str, ttl: float) -> None:
        self._gateway = settings.gateway()
        self._gateway.load_tls()
        self._folder = f"{settings.prefix.rstrip('/')}/{folder}/".encode()
        self._key = self._folder + member.encode()
        self._ttl = math.ceil(ttl)
        self._resources = AsyncExitStack()
        self._ask: Ask | None = None
        self._lease: str | None = None

    async def beat(self, heartbeat: bytes) -> dict[str, bytes]:
        """See `Roster.beat`."""
        ask = self._ask = self._ask or await self._resources.enter_async_context(
            self._gateway.session()
        )
        try:
            lease = await self._renew(ask)
            found = await self._read(ask)
            if lease != self._lease or found.get(self._key) != heartbeat:
                await ask(
                    "/v3/kv/put",
                    {"key": _text(self._key), "value": _text(heartbeat), "lease": lease},
                )
                self._lease = lease
        except (OSError, KeyError, ValueError) as error:
            raise StorageFailedError(f"etcd: {error}") from error
        return {
            key.removeprefix(self._folder).decode(errors="replace"): found[key] for key in found
        }

    async def count(self) -> int:
        """See `Roster.count`."""
        try:
            async with self._gateway.session() as ask:
                return len(await self._read(ask))
        except (OSError, KeyError, ValueError) as error:
            raise StorageFailedError(f"etcd: {error}") from error

    async def _renew(self, ask: Ask) -> str:
        if self._lease is not None:
            answer = await ask("/v3/lease/keepalive", {"ID": self._lease})
            if int(answer.get("result", {}).get("TTL", 0)) > 0:
                return self._lease
        return str((await ask("/v3/lease/grant", {"TTL": str(self._ttl)}))["ID"])

    async def _read(self, ask: Ask) -> dict[bytes, bytes]:
        end = self._folder[:-1] + b"0"  # The first key after the folder.
        answer = await ask("/v3/kv/range", {"key": _text(self._folder), "range_end": _text(end)})
        decode = base64.b64decode
        return {
            decode(pair["key"]): decode(pair.get("value", "")) for pair in answer.get("kvs", ())
        }

    async def withdraw(self) -> None:
        """See `Roster.withdraw`."""
        async with self._resources:
            if self._ask is not None and self._lease is not None:
                try:
                    await self._ask("/v3/lease/revoke", {"ID": self._lease})
                except OSError as error:
                    raise StorageFailedError(f"etcd: {error}") from error


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
