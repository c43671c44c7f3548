"""`Worker`: a process's way into a cluster through its host's member. `WorkerCache` is one of its maps."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final, Self

from cache.api import ConnectedCache, V
from cache.backends.maps import Maps, run_setup, statement_of
from cache.cluster.client.backend import ClientBackend
from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.keeper import MemberKeeper
from cache.cluster.hosting.settings import check_quorums
from cache.cluster.ids import Address
from cache.cluster.maps import DistributedMap
from cache.cluster.transport.names import is_name
from cache.cluster.wire.registry import Reply, Request
from cache.errors import ClosedError, UnavailableError
from cache.features.drivers import sleep
from cache.runtime.asyncio_cleanup import anyio_shield
from cache.store.shards import BusyError

if TYPE_CHECKING:
    from cache.cluster.hosting.facade import WorkerNode

SEAT_INTERVAL: Final = 0.005


class Worker:
    """One opening of an application's cluster, with this process's databases and processors.

    The host's first member starts at the first call, or at `start`. Any thread and any event loop may use it.

    Raises:
        ConfigError: the hosts in `peers` could never meet a quorum.
    """

    def __init__(self, config: ClusterConfig) -> None:
        check_quorums(config)
        self.config = config
        self.member = MemberKeeper(config)
        self.backend = ClientBackend(
            config.with_changes(discovery=None),
            place=self.member.files.place,
            statement=statement_of(config, time.time()),
            on_unreachable=lambda _: self.member.revive(),
            on_first_run=self._enter,
        )
        self.maps = Maps(self.backend, config)
        self._node: WorkerNode | None = None
        self._is_set_up = config.setup is None
        self.member.resume()

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self.backend.is_closed

    @property
    def node(self) -> WorkerNode:
        """The host's member, as this process sees it."""
        if self._node is None:
            from cache.cluster.hosting.facade import WorkerNode  # noqa: PLC0415  # Most programs use only maps.

            self._node = WorkerNode(self)
        return self._node

    async def _enter(self) -> None:
        """Reach the member, and start what the settings ask for. This precedes each process's first call."""
        card, backend = await self.member.reach(), self.backend
        # Other hosts stand in for a member that hangs. Their names would cost each worker a lookup.
        others = (peer for peer in self.config.peers if not is_name(peer))
        backend.config = backend.config.with_changes(peers=(card.local, *others))
        backend.aliases[card.address] = card.local
        await self._take_seat()
        if not self._is_set_up:
            self._is_set_up = True
            try:
                run_setup(self.config.setup or "", self.node)
            except BaseException:
                self._is_set_up = False
                raise
        await self.maps.begin_flushing()

    async def _take_seat(self) -> None:
        began_at = self.backend.monotonic()
        while True:
            try:
                return self.backend.take_seat()
            except BusyError as error:
                patience = max(self.config.operation_timeout, error.patience)
                if self.backend.monotonic() - began_at > patience:
                    raise UnavailableError(f"gave up after {patience:g} s: {error}") from None
            await sleep(SEAT_INTERVAL)

    async def start(self) -> None:
        """Start the member unless it runs, and wait until it serves. `MemberKeeper.reach` has the errors."""
        self.require_open()
        await self.member.reach(until_serving=True)
        await self.backend.connect(self.config.join_timeout)
        await self.maps.start()

    async def request(self, address: Address | None, message: Request, timeout: float) -> Reply:
        """Send a request once, to a member or with None to that of this host."""
        await self.backend.lines()
        address = address or (await self.member.reach()).local
        return await self.backend.request(address, message, timeout=timeout)

    def require_open(self) -> None:
        """Raise `ClosedError` after `close`."""
        if self.backend.is_closed:
            raise ClosedError(
                "this cache was closed; enter it again with `async with`, or open a new one"
            )

    async def close(self, *, flushes: bool = True) -> None:
        """Flush queued writes if their databases take them, and disconnect. The member stays. Idempotent."""
        with anyio_shield():
            try:
                if self._node is not None:
                    await self._node.release()
                await self.maps.close(flushes=flushes and self.member.card is not None)
            finally:
                self.member.close()
                await self.backend.close()


class WorkerCache(DistributedMap[V], ConnectedCache[V]):
    """A map of a cluster in which this host is one member. See `ClusterCache` for the arguments.

    It needs no start and no shutdown, and works from any thread, event loop or forked child.
    """

    def __init__(self, config: ClusterConfig, name: str, **options: Any) -> None:
        # Any: the options of `DistributedMap`.
        self.config = config
        self._worker = Worker(config)
        super().__init__(self._worker.maps, name, **options)

    def __repr__(self) -> str:
        state = " closed" if self._worker.backend.is_closed else ""
        return f"<ClusterCache {self.name!r} of {self._worker.member!r}{state}>"

    @property
    def loop(self) -> None:
        """None, because the cache belongs to no event loop."""

    @property
    def node(self) -> WorkerNode:
        """The host's member: further maps, the consistent structures, and its reports.

        Raises:
            ClosedError: the cache was closed.
        """
        self._worker.require_open()
        return self._worker.node

    async def open(self) -> Self:
        """Start the host's member now instead of at the first call, wait until it serves, and return this.

        Raises:
            ConfigError: its process cannot be started, or it runs with conflicting settings.
            JoinRefusedError, OSError: see `Node.start`. The next call tries again.
        """
        await self._worker.start()
        return self

    async def _open_for_call(self) -> Self:
        await self._worker.backend.lines()
        return self

    def _reopen(self) -> None:
        self._worker.backend.reopen()

    async def close(self) -> None:
        """Flush queued writes, and close this cache. The entries stay with the member. Idempotent."""
        await self._worker.close()
