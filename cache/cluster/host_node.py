"""`HostNode`: the `Node` of siblings without `peers`. The host is the only member."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any, NoReturn

from cache.cluster.facade import NodeFacade
from cache.cluster.ids import GENERATION_SEPARATOR, Address, MemberId
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.features.maps import SharedMap
from cache.store.folder import Life
from cache.store.header import LIFE
from cache.store.stating import AT, ReadSettings
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl
from cache.values.serializers import Serializer

if TYPE_CHECKING:
    from cache.backends.host import Host
    from cache.cluster.admission.requests import JoinRequest
    from cache.cluster.consistent.host_log import HostLog
    from cache.cluster.inspection import NodeStats
    from cache.cluster.membership.members import Member
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.placement.table import Table
    from cache.cluster.replication.healing import MergeReport

# ruff: noqa: PLC0415  (most programs want only maps, and need none of a cluster's modules)


class HostNode(NodeFacade["HostLog"]):
    """The maps, topics and consistent structures of one host. Use it as a `Node`."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._host = host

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

    async def abort(self) -> None:
        """Close, and leave queued writes to the other processes. Idempotent."""
        try:
            if self._host.roles is not None:
                await self._host.roles.stop()
            await self._host.backend.close()
        finally:
            await self.close()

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

    def _new_groups(self) -> HostLog:
        from cache.cluster.consistent.host_log import HostLog

        self._life()  # It makes the folder, and refuses to run beside members with `peers`.
        place = self._host.backend.store.place
        assert place is not None, "a host's store has files"
        return HostLog(self.config, place.meeting.parent)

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
            )
        ]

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
        from cache.cluster.monitoring.host_reports import observer_of

        return observer_of(self._host)

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Return a diagnostic report; see `Node.inspect`.

        Raises:
            ConfigError: only a cluster has that report.
        """
        from cache.cluster.monitoring.host_reports import Reports

        return Reports(self._host).report(what)


def _no_admission() -> NoReturn:
    raise ConfigError(
        'siblings without peers= are one host, which nobody joins; admit="ask" is for `cache node`'
    )
