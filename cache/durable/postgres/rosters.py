"""The two places that can list the living members of an application: a table, or etcd."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Protocol

from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.discovery.etcd_folder import EtcdFolder
from cache.cluster.discovery.etcd_gateway import Post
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
        self._folder = EtcdFolder(settings.prefix, folder, ttl)
        self._member = member
        self._resources = AsyncExitStack()
        self._ask: Post | None = None
        """Keeps its connections open, because a member sends several heartbeats in a second."""

    async def beat(self, heartbeat: bytes) -> dict[str, bytes]:
        """See `Roster.beat`."""
        self._ask = self._ask or await self._resources.enter_async_context(self._gateway.session())
        with _storage_errors():
            return await self._folder.publish(self._ask, self._member, heartbeat)

    async def count(self) -> int:
        """See `Roster.count`."""
        with _storage_errors():
            async with self._gateway.session() as ask:
                return len(await self._folder.read(ask))

    async def withdraw(self) -> None:
        """See `Roster.withdraw`."""
        async with self._resources:
            if self._ask is not None:
                with _storage_errors():
                    await self._folder.withdraw(self._ask)


@contextmanager
def _storage_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailedError(f"etcd: {error}") from error
