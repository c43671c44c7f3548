"""A host's shared log on one simulated loop, which runs the scenes for replicas on real files.

A loss truncates a record that a client writes. A kill empties the folder while it is in use.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from typing import Final

from cache.clock import Clock
from cache.cluster.consistent import shared_replica
from cache.cluster.consistent.frames import frame
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.shared_group import SharedGroup
from cache.cluster.consistent.shared_log import SharedLog
from cache.cluster.scope import Scope
from cache.errors import OperationTimeoutError, UnavailableError
from tests.unit.cluster.consistent.groups import pause

FILE_BYTES: Final = 4000
"""Many files: their change is what is delicate."""


class FaultyLog(SharedLog):
    """A log on a disk that fails one client."""

    def __init__(self, folder: Path, name: str, host: SharedHost) -> None:
        super().__init__(folder, name, "boot")
        self._host = host
        self.is_cut = False

    def append(self, record: bytes) -> None:
        self._fail_if_cut()
        self._host.counts["appended"] += 1
        if self._host.loss and self._host.counts["appended"] % round(0.5 / self._host.loss) == 0:
            self._host.counts["lost"] += 1
            assert self._file is not None
            os.write(self._file, frame(self._mark, record)[: self._host.rng.randrange(len(record))])
            raise OSError(errno.ENOSPC, "torn")
        super().append(record)

    def read(self) -> tuple[list[bytes | None], bool]:
        self._fail_if_cut()
        return super().read()

    def _fail_if_cut(self) -> None:
        if self.is_cut:
            raise OSError(errno.EIO, "cut off")


class SharedClient(SharedGroup):
    """Implements `Client`, see there."""

    def __init__(self, host: SharedHost, *, ttl: float, timeout: float) -> None:
        super().__init__(
            "g",
            host.folder,
            ConsistentMachine(),
            ttl=ttl,
            boot="boot",
            clock=host.clock,
            scope=host.scope,
        )
        self._faulty = self._replica._log = FaultyLog(host.folder, "g", host)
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


class SharedHost:
    """Implements `Ground`, see there."""

    def __init__(self, clock: Clock, seed: int, names: tuple[str, ...]) -> None:
        self.clock = clock
        self.rng = Random(seed)
        self.scope = Scope("test")
        self.counts: Counter[str] = Counter()
        self.loss = 0.0
        self.cut: set[str] = set()
        self._root = Path(tempfile.mkdtemp())
        self.folder = self._root / "app" / "consistent"
        self._file_bytes = shared_replica.FILE_BYTES_MAX
        shared_replica.FILE_BYTES_MAX = FILE_BYTES  # type: ignore[misc]

    def client(self, *, ttl: float = 5.0, timeout: float = 3.0) -> SharedClient:
        return SharedClient(self, ttl=ttl, timeout=timeout)

    def leader(self) -> str | None:
        return None

    def kill(self, name: str) -> None:
        self.counts["killed"] += 1
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self, name: str) -> None:
        """Those who have the files open put them back by themselves."""

    async def close(self) -> None:
        await self.scope.close()
        shutil.rmtree(self._root)
        shared_replica.FILE_BYTES_MAX = self._file_bytes  # type: ignore[misc]
