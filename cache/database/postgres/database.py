"""`PostgresDatabase`: the `Database` on PostgreSQL. Operations block, so they run in threads."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from typing import Any

from cache.cluster.membership.discovery.etcd import EtcdPeers
from cache.database.base import Database
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit
from cache.database.postgres import joined
from cache.database.postgres.leases import EtcdPulses
from cache.database.postgres.session import PostgresSession, PostgresTarget
from cache.database.postgres.watch import PostgresListener
from cache.errors import ClosedError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.threads import in_thread

# Any: the results of operations of all kinds.


class PostgresDatabase(Database):
    """Keeps a connection for operations, one for its listener, and another during each long query."""

    may_reconnect = True

    def __init__(
        self,
        clock: Clock,
        label: str,
        seed: int,
        *,
        target: PostgresTarget,
        etcd: EtcdPeers | None,
        timeout: float,
    ) -> None:
        super().__init__(clock, label, seed)
        process = secrets.randbits(62) << 1
        self._target, self._session = target, PostgresSession(target, process)
        self._using = threading.Lock()
        self._thread = ThreadPoolExecutor(1, "cache.postgres")
        """Has one thread, so that the batch of a cancelled call ends before the next one begins."""
        self._watch = PostgresListener(target, process, "etcd" if etcd else "postgresql", timeout)
        self._leases = None if etcd is None else EtcdPulses(etcd, f"work/{target.layout.prefix}")
        self._worker = ""
        self._is_closed = False

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """See `Database.apply`."""
        if all(one.is_long for one in operations):
            return await in_thread(self._apply_apart, operations, timeout, pool="postgres")
        return await in_thread(self._apply, operations, timeout, pool=self._thread)

    def apply_blocking(self, operation: Operation[Any], timeout: float) -> list[Any] | None:
        """See `Database.apply_blocking`. Calls that overlap go through the loop, to share a commit."""
        if operation.is_long:
            return self._apply_apart([operation], timeout)
        if self._using.locked():
            return None
        began_at = time.monotonic()
        try:
            return self._apply([operation], timeout)
        except UnavailableError:
            if time.monotonic() - began_at > timeout / 2:
                raise
            return None  # The loop repeats it until the server is back.

    async def submit_through(self, connection: object, submit: Submit) -> None:
        """See `Database.submit_through`."""
        await joined.submit_async(self._target.layout, submit, connection)

    def submit_through_blocking(self, connection: object, submit: Submit) -> None:
        """See `Database.submit_through_blocking`."""
        joined.submit_blocking(self._target.layout, submit, connection)

    async def listen(self, on_change: Callable[[], None]) -> None:
        """See `Database.listen`."""
        await self._watch.listen(on_change)

    async def enter(self, worker: str) -> None:
        """See `Database.enter`."""
        await self._watch.enter(worker)
        self._worker = worker
        if self._leases is not None:
            await self._leases.pulses(worker)

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """See `Database.pulses`."""
        pulses = await self._watch.pulses(workers)
        if self._leases is None or not self._worker:  # Only a worker has a lease.
            return pulses
        leased = await self._leases.pulses(self._worker)
        # A copy of a database lists the workers of the original, which have leases but never connect to it.
        return {name: None if it is None else leased.get(name) for name, it in pulses.items()}

    async def close(self) -> None:
        """See `Database.close`."""
        self._is_closed = True
        async with AsyncExitStack() as steps:
            steps.callback(self._thread.shutdown, wait=False)
            steps.push_async_callback(self._watch.close)
            if self._leases is not None:
                steps.push_async_callback(self._leases.close)
            await in_thread(self._disconnect, pool=self._thread)

    def _apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        with self._using:
            if self._is_closed:
                raise ClosedError("the app is closed")
            return self._session.apply(operations, timeout)

    def _apply_apart(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        with closing(PostgresSession(self._target)) as session:
            return session.apply(operations, timeout)

    def _disconnect(self) -> None:
        with self._using:
            self._session.close()
