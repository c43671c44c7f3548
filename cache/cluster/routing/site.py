"""The interfaces through which map operations use the process that they run in.

A member and a client differ only here. A member implements `TableSource` in its partition service and `Site`
in its replication. A client has one object for both (`cache.cluster.client.site`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from cache.clock import Clock
from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.stalls import Validity
from cache.cluster.partitions.table import Table
from cache.cluster.replication.messages import OperationsFinished
from cache.cluster.replication.recent import RecentReads
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import MapUsage
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint


class TableSource(Protocol):
    """Provides the partition table."""

    @property
    def table(self) -> Table:
        """The partition table that this process uses."""
        ...

    async def refresh(self) -> None:
        """Request a newer table. Concurrent callers share one request."""
        ...

    async def confirm(self, timeout: float) -> bool:
        """Return whether `table` was the cluster's current one at some instant during the call."""
        ...


class Site(Protocol):
    """The calling process: its identity, the partitions it serves, and its connections to members."""

    member: MemberId
    """The id of this member; "" for a client, which no table lists."""
    clock: Clock
    """The clock to compare versions with. A member has the agreed time, a client only its own."""
    rpc: RpcEndpoint
    scope: Scope
    """Owns tasks that outlast a call, such as the renewal of a lock."""
    validity: Validity
    """The deadline for reading from `serving` and `recent`."""
    recent: RecentReads
    """Decoded values of recently read keys that this member serves."""

    @property
    def serving(self) -> Sequence[PartitionReplica | None]:
        """The replica of each partition that is served here, else None. The list is updated in place."""
        ...

    @property
    def replicas(self) -> Mapping[int, PartitionReplica]:
        """The replicas held here, by partition."""
        ...

    def usage_of(self, map_name: str) -> MapUsage:
        """Return this member's statistics of a map, such as evictions and expirations."""
        ...

    @property
    def stalled(self) -> bool:
        """Whether this process was paused and has not yet checked that its table is still current."""
        ...

    def address_of(self, member: MemberId) -> Address | None:
        """Return where a member listens, if the table knows it."""
        ...

    def check_member_quorum(self) -> None:
        """Raise unless operations may start now, on this event loop."""
        ...

    def report_finished(self, report: OperationsFinished) -> None:
        """Notify all holders of the operations that this process has finished. Best effort."""
        ...

    def on_table(self, hook: Callable[[Table, Table], None]) -> None:
        """Call `hook(old, new)` after each change of the table."""
        ...
