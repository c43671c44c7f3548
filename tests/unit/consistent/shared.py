"""A host's shared log on one simulated loop, which runs the scenes for replicas on real files.

A loss fails a client's write, before or after it is in the file. A kill removes the folder in use.
"""

from __future__ import annotations

import errno
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from typing import Final

from cache.consistent import host_replica
from cache.consistent.host_group import HostGroup
from cache.consistent.host_replica import HostReplica
from cache.errors import OperationTimeoutError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.runtime.system.machine import scratch_folder
from cache.store.shards import BusyError
from tests.unit.consistent.groups import pause

FILE_BYTES: Final = 2000
"""Many files: their change is what is delicate."""


class FaultyReplica(HostReplica):
    """A replica on a disk that fails one client."""

    def __init__(self, host: SharedHost) -> None:
        super().__init__("g", host.folder, host.clock)
        self._host = host
        self.is_cut = False

    def append(self, operations):
        self._fail_if_cut()
        self._host.counts["appended"] += 1
        if self._host.loss and self._host.counts["appended"] % round(0.5 / self._host.loss) == 0:
            self._host.counts["lost"] += 1
            if self._host.rng.random() < 0.5:
                raise OSError(errno.ENOSPC, "full")
            super().append(operations)
            raise BusyError("the result was lost")
        return super().append(operations)

    def is_current(self) -> bool:
        return not self.is_cut and super().is_current()

    def catch_up(self) -> None:
        self._fail_if_cut()
        super().catch_up()

    def _fail_if_cut(self) -> None:
        if self.is_cut:
            raise OSError(errno.EIO, "cut off")


class SharedClient(HostGroup):
    """Implements `Client`, see there."""

    def __init__(self, host: SharedHost, *, ttl: float, timeout: float) -> None:
        super().__init__("g", host.folder, ttl=ttl, clock=host.clock, scope=host.scope)
        self._faulty = self._replica = FaultyReplica(host)
        self.timeout = timeout
        self.command_count = 0
        self.lose_answers = 0
        self.lose_session = False

    @property
    def is_cut(self) -> bool:
        return self._faulty.is_cut

    @is_cut.setter
    def is_cut(self, is_cut: bool) -> None:
        self._faulty.is_cut = is_cut

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        self.command_count += 1
        if self.lose_session and self._session is not None:
            self.lose_session = False
            self._lose(self._session)
        give_up_at = self._clock.monotonic() + self.timeout
        while True:
            try:
                answer = await super().command(data, deadline=deadline)
                break
            except UnavailableError:  # Not applied: the caller may try again.
                if self._clock.monotonic() >= give_up_at:
                    raise
                await pause(0.05)
        if self.lose_answers:
            self.lose_answers -= 1
            raise OperationTimeoutError("the answer was lost")
        return answer

    async def die(self) -> None:
        self._forked()  # The system closes its files, and nothing else happens.
        self._replica.close()


class SharedHost:
    """Implements `Ground`, see there."""

    def __init__(self, clock: Clock, seed: int, names: tuple[str, ...]) -> None:
        self.clock = clock
        self.rng = Random(seed)
        self.scope = Scope("test")
        self.counts: Counter[str] = Counter()
        self.loss = 0.0
        self.cut: set[str] = set()
        self._clients: list[SharedClient] = []
        self._root = Path(
            tempfile.mkdtemp(dir=scratch_folder().parent)
        )  # In memory, flushes are free.
        self.folder = self._root / "app" / "consistent"
        self._file_bytes = host_replica.LOG_BYTES_MAX
        host_replica.LOG_BYTES_MAX = FILE_BYTES  # type: ignore[misc]

    def client(self, *, ttl: float = 5.0, timeout: float = 3.0) -> SharedClient:
        self._clients.append(SharedClient(self, ttl=ttl, timeout=timeout))
        return self._clients[-1]

    def leader(self) -> str | None:
        return None

    def kill(self, name: str) -> None:
        self.counts["killed"] += 1
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self, name: str) -> None:
        """Those who have the files open put them back by themselves."""

    async def close(self) -> None:
        await self.scope.close()
        for client in self._clients:
            await client.die()
        shutil.rmtree(self._root)
        host_replica.LOG_BYTES_MAX = self._file_bytes  # type: ignore[misc]
