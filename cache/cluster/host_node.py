"""`HostNode`: the `Node` of siblings without `peers`. The host is the only member."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self
from weakref import WeakKeyDictionary

from cache.cluster.config import ClusterConfig
from cache.cluster.feed import COUNT_MAX
from cache.cluster.ids import GENERATION_SEPARATOR, Address, MemberId
from cache.durations import DEFAULT
from cache.entries import Processor
from cache.errors import ClosedError, ConfigError, WrongLoopError
from cache.features.drivers import drive, sleep
from cache.features.maps import SharedMap
from cache.keys import Ttl
from cache.serializers import Serializer
from cache.store.folder import Life
from cache.store.header import LIFE
from cache.store.stating import AT, ReadSettings
from cache.threads import running_loop

if TYPE_CHECKING:
    from cache.backends.host import Host
    from cache.cluster.admission.requests import JoinRequest
    from cache.cluster.cluster_events import ClusterEvents
    from cache.cluster.consistent.consistent import Consistent
    from cache.cluster.consistent.host_log import HostLog
    from cache.cluster.inspection import NodeStats
    from cache.cluster.leaving import DrainReceipt
    from cache.cluster.membership.members import Member
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.placement.table import Table
    from cache.cluster.replication.healing import MergeReport

# ruff: noqa: PLC0415  (most programs want only maps, and need none of a cluster's modules)

CLOSED_POLL_INTERVAL: Final = 0.1


class HostNode:
    """The maps, topics and consistent structures of one host. Use it as a `Node`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.config: ClusterConfig = host.config
        topics = host.map(host.app)
        self.topic, self.topics, self.topic_counts = (
            topics.topic,
            topics.topics,
            topics.topic_counts,
        )
        self._logs: dict[tuple[int, asyncio.AbstractEventLoop], HostLog] = {}
        """By process and loop. Those of a parent stay referenced, or asyncio would report their tasks."""
        self._readers: WeakKeyDictionary[ClusterEvents, asyncio.AbstractEventLoop] = (
            WeakKeyDictionary()
        )

    def __repr__(self) -> str:
        return f"<Node of {self._host.app} on one host{' closed' * self._host.backend.is_closed}>"

    @property
    def name(self) -> str:
        """The `name` in the settings, or else the host's name."""
        return self.config.name or socket.gethostname()

    @property
    def id(self) -> MemberId:
        """The same in all processes. It changes when the store begins anew."""
        life = self._life().header.numbers[LIFE]
        return MemberId(f"{self.name}{GENERATION_SEPARATOR}{life:016x}")

    @property
    def address(self) -> Address:
        """The text "local". No member or client can connect, because the host listens nowhere."""
        return Address("local")

    @property
    def resp_address(self) -> Address | None:
        """The address for Redis clients; None if none is configured, or another process has the port."""
        return self._address_of("resp")

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP port; None if none is configured, or another process has the port."""
        return self._address_of("http")

    def _address_of(self, role: str) -> Address | None:
        address = self._host.roles and self._host.roles.addresses.get(role)
        return Address(address) if address else None

    def _life(self) -> Life:
        """Open the store, or raise what a call would."""
        backend = self._host.backend
        drive(backend.run(ReadSettings(AT)))
        assert backend.store.files.life is not None, "a host's store has files"
        return backend.store.files.life

    def _require_open(self) -> None:
        if self._host.backend.is_closed:
            raise ClosedError(f"{self!r}: create a new one")

    # -- start and stop ----------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Open the store now instead of at the first call."""
        await self._host.start()

    async def close(self) -> None:
        """Flush queued writes, and leave the store. Idempotent."""
        await self._host.close()

    async def drain(self) -> DrainReceipt:
        """Close. Nothing has to move, because entries and queued writes stay in the store."""
        from cache.cluster.leaving import DrainReceipt

        began_at = self._host.backend.monotonic()
        await self.close()
        seconds = self._host.backend.monotonic() - began_at
        return DrainReceipt(complete=True, partitions=0, keys=0, seconds=seconds, remaining=0)

    async def abort(self) -> None:
        """Close, and leave queued writes to the other processes. Idempotent."""
        try:
            if self._host.roles is not None:
                await self._host.roles.stop()
            await self._host.backend.close()
        finally:
            await self.close()

    async def wait_closed(self) -> None:
        """Return when the node has closed."""
        while not self._host.backend.is_closed:
            await sleep(CLOSED_POLL_INTERVAL)

    async def release(self) -> None:
        """End what this node has begun. The host calls this when it closes."""
        for reader, loop in list(self._readers.items()):
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(reader.end, ClosedError("the node was closed"))
        for key, log in self._own_logs().items():
            self._logs.pop(key, None)
            await log.close()

    # -- use ---------------------------------------------------------------------------------

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: object = None,
    ) -> SharedMap[Any]:  # Any: the caller says what it stores
        """Return a handle of a map; see `Node.map`. `near_cache` has no effect, because reads are local."""
        self._require_open()
        return self._host.map(name, ttl=ttl, serializer=serializer)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` in this process run `function`."""
        self._host.processors.register(name, function)

    @property
    def consistent(self) -> Consistent:
        """The structures in the host's shared log. Their handles belong to the running event loop.

        Raises:
            ClosedError: the node was closed.
            WrongLoopError: no event loop has used them, and none runs in this thread.
        """
        self._require_open()
        logs = self._own_logs()
        for key in [key for key, log in logs.items() if log.has_ended]:
            self._logs.pop(key, None)
            logs.pop(key).stop()
        if (loop := running_loop()) is None:
            if not logs:
                raise WrongLoopError(
                    "node.consistent needs an event loop; use it in a coroutine, or use"
                    " SyncCache.consistent_lock"
                )
            return next(iter(logs.values())).consistent
        if (log := logs.get((os.getpid(), loop))) is None:
            from cache.cluster.consistent.host_log import HostLog

            self._life()  # It makes the folder, and refuses to run beside members with `peers`.
            place = self._host.backend.store.place
            assert place is not None, "a host's store has files"
            log = self._logs[os.getpid(), loop] = HostLog(self.config, place.meeting.parent)
        return log.consistent

    def _own_logs(self) -> dict[tuple[int, asyncio.AbstractEventLoop], HostLog]:
        return {key: log for key, log in self._logs.copy().items() if key[0] == os.getpid()}

    # -- the host as a cluster of one member ---------------------------------------------------

    def members(self) -> list[Member]:
        """Return one member, the host."""
        from cache.cluster.membership.members import Member

        config = self.config
        return [
            Member(
                id=self.id,
                address=self.address,
                host=config.host,
                zone=config.zone,
                tags=dict(config.tags),
                votes=False,
                replica_count=1,
            )
        ]

    def events(self, *, queue_max: int = COUNT_MAX) -> ClusterEvents:
        """Return an iterator that only ends when the node closes, because no member joins or leaves."""
        from cache.cluster.cluster_events import ClusterEvents

        self._require_open()
        reader = ClusterEvents(queue_max)
        if (loop := running_loop()) is not None:
            self._readers[reader] = loop
        return reader

    async def pending(self) -> list[JoinRequest]:
        """Raise `ConfigError`, because nobody asks to join."""
        _no_admission()

    async def approve(self, name: str) -> bool:
        """Raise `ConfigError`, because nobody asks to join."""
        _no_admission()

    async def reject(self, name: str) -> bool:
        """Raise `ConfigError`, because nobody asks to join."""
        _no_admission()

    def partition_table(self) -> Table:
        """Return a table in which the host owns every partition."""
        from cache.cluster.placement.table import NONCE_BITS, Row, Seat, Table

        host = self.id
        rows = (Row(1, (host,), ()),) * self.config.partition_count
        return Table(1 << NONCE_BITS, host, (Seat(host, host, self.address),), rows)

    def merge_reports(self) -> list[MergeReport]:
        """Return an empty list, because one host never splits."""
        self._require_open()
        return []

    def stats(self) -> NodeStats:
        """Return a snapshot of the host's store."""
        from cache.cluster.inspection import NodeStats

        status, table = self.inspect("status"), self.partition_table()
        return NodeStats(
            name=self.name,
            address=self.address,
            uptime=status["uptime"],
            members=1,
            table_version=table.version,
            table_id=str(table.id),
            coordinator=table.coordinator,
            owned=len(table.rows),
            backups=0,
            under_replicated=0,
            migrating=0,
            unsettled=0,
            orphans=0,
            entries=status["entries"],
            bytes=status["bytes"],
            readings=self.inspect("stats"),
        )

    def observer(self) -> Observer:
        """Return an object that describes the host, with the data of the dashboard."""
        from cache.ports.reports import observer_of

        return observer_of(self._host)

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Return a diagnostic report; see `Node.inspect`.

        Raises:
            ConfigError: only a cluster has that report.
        """
        from cache.ports.reports import report

        return report(self._host, what)


def _no_admission() -> NoReturn:
    raise ConfigError(
        'siblings without peers= are one host, which nobody joins; admit="ask" is for `cache node`'
    )
