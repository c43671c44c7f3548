"""`HostDatabase`: runs the transactions of one process on the file of its host.

A transaction runs in its caller's thread and never yields, so no task on the event loop can keep the lock
waiting. Only flushes, checkpoints and long queries go to other threads.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from cache.database.base import Database
from cache.database.host.file import FILE, FileConnection, damaged, storage_error
from cache.database.host.mark import Mark, count_flush
from cache.database.host.presence import WorkerFiles
from cache.database.jobs.operation import Operation
from cache.database.sqlite import check_format
from cache.errors import StorageError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.retries import Backoff
from cache.runtime.system.files import sync_data, sync_folder
from cache.runtime.system.wakeups import REST
from cache.runtime.threads import in_thread, thread_pool

# Any: the results of operations of all kinds.

BUSY: Final = Backoff(first=0.00005, longest=0.004)

MARK_INTERVAL: Final = 0.1
"""Seconds between two flushes of a process that raise the `Mark`, which costs a transaction."""


class HostDatabase(Database):
    """A `Database` in `folder`. The constructor blocks, and `resources` are closed with the result.

    Raises:
        StorageError: the file is damaged, or of a later release.
    """

    rest = REST

    def __init__(self, folder: Path, clock: Clock, resources: ExitStack) -> None:
        super().__init__(clock, f"{socket.gethostname()}:{os.getpid()}", secrets.randbits(128))
        self._folder, self._resources = folder, resources
        self._flusher = thread_pool("jobs")
        """Its thread lasts for as long as something refers to it."""
        self._failure: StorageError | None = None
        self._own, self._blocking, self._long, self._copying = handles = [
            FileConnection(folder) for _ in range(4)
        ]
        self._marked_at, self._is_mark_behind = -MARK_INTERVAL, False
        with self._translating():
            self._mark = resources.enter_context(closing(Mark(folder)))
            for handle in handles:
                resources.callback(handle.close)
            self._check_format()
            self._log = resources.enter_context((folder / f"{FILE}-wal").open("r+b", buffering=0))
            sync_folder(folder)
            self._presence = WorkerFiles(folder)
        resources.callback(self._catch_up)

    def _check_format(self) -> None:
        for _ in self._pauses(10.0):
            with suppress(apsw.BusyError), self._own.use() as connection:
                try:
                    stored = connection.execute(
                        "SELECT value FROM jobs_numbers WHERE name = 'format'"
                    ).get
                except apsw.SQLError as error:
                    raise damaged(self._folder, str(error)) from error
                if self._mark.is_ahead_of(connection):
                    raise damaged(self._folder, "it lacks changes that were acknowledged")
                return check_format(stored, self._folder)
            time.sleep(BUSY.longest)
        return None

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """See `Database.apply`."""
        if operations[0].is_long:
            return await in_thread(
                self._apply_here, self._long, operations, timeout, pool="reports"
            )
        pauses = self._pauses(timeout)
        while (done := self._attempt(self._own, operations)) is None:  # noqa: ASYNC110  # SQLite has no event.
            await asyncio.sleep(next(pauses))
        outcomes, has_changed = done
        if self._needs_disk(self._own, operations, outcomes, has_changed=has_changed):
            await in_thread(self._flush, self._own, pool=self._flusher)
        return outcomes

    def apply_blocking(self, operation: Operation[Any], timeout: float) -> list[Any]:
        """See `Database.apply_blocking`."""
        return self._apply_here(self._blocking, (operation,), timeout)

    def _apply_here(
        self, handle: FileConnection, operations: Sequence[Operation[Any]], timeout: float
    ) -> list[Any]:
        pauses = self._pauses(timeout)
        while (done := self._attempt(handle, operations)) is None:
            time.sleep(next(pauses))
        outcomes, has_changed = done
        if self._needs_disk(handle, operations, outcomes, has_changed=has_changed):
            self._flush(handle)
        return outcomes

    def _pauses(self, timeout: float) -> Iterator[float]:
        deadline, failures = self.clock.monotonic() + timeout, 0
        while self.clock.monotonic() < deadline:
            failures += 1
            yield BUSY.pause(failures)
        raise UnavailableError(
            f"another process has kept the write lock of {self._folder / FILE} for {timeout:.2g} s; it may"
            " be stopped or frozen, so continue it or end it"
        )

    def _attempt(
        self, handle: FileConnection, operations: Sequence[Operation[Any]]
    ) -> tuple[list[Any], bool] | None:
        """Act like `transact`, but return None if the file is busy."""
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        try:
            done = handle.transact(operations, self.clock.wall)
        except apsw.BusyError:
            return None
        except (apsw.Error, OSError) as error:
            if isinstance(error, apsw.FullError):  # The log may be what fills the disk.
                self._checkpoint()
            raise storage_error(error, self._folder) from error
        except msgspec.DecodeError as error:
            raise damaged(self._folder, f"a row cannot be decoded: {error}") from error
        if done[1] and any(one.wakes for one in operations):
            self._presence.ring()
        return done

    def _needs_disk(
        self,
        handle: FileConnection,
        operations: Sequence[Operation[Any]],
        outcomes: list[Any],
        *,
        has_changed: bool,
    ) -> bool:
        # A read or a repeated write may find rows of a process that has not flushed them.
        return handle.needs_checkpoint or any(
            (one.needs_flush and (has_changed or one.writes))
            or (not isinstance(outcome, Exception) and one.reveals(outcome))
            for one, outcome in zip(operations, outcomes, strict=True)
        )

    def _flush(self, handle: FileConnection) -> None:
        """Make all commits durable. After a failure the system may have dropped them, so none may follow."""
        count, now = None, self.clock.monotonic()
        if now >= self._marked_at + MARK_INTERVAL:
            copying = self._copying  # After an error, a later flush tries again.
            with suppress(apsw.Error), copying.use() as connection, copying.guard.writing():
                count, self._marked_at = count_flush(connection), now
        self._is_mark_behind = count is None
        try:
            sync_data(self._log.fileno())
            if not os.fstat(self._log.fileno()).st_nlink:
                raise FileNotFoundError("its files were removed")
        except OSError as error:
            text = f"cannot flush the jobs in {self._folder} ({error}); check the disk, and restart"
            self._failure = StorageError(text)
            raise self._failure from error
        if count is not None:
            self._mark.put(count)
        if handle.needs_checkpoint:
            handle.needs_checkpoint = False
            self._checkpoint()

    def _catch_up(self) -> None:
        if self._is_mark_behind and self._failure is None:
            self._marked_at = -MARK_INTERVAL
            with suppress(StorageError):
                self._flush(self._own)

    def _checkpoint(self) -> None:
        """Copy the log into the file, so that it begins again. Writers wait only for its last pages."""
        copying = self._copying  # After an error, a later commit tries again.
        with suppress(apsw.Error), copying.use() as connection, copying.guard.checkpointing():
            connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            connection.set_busy_timeout(20)
            connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_RESTART)

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except (apsw.Error, OSError) as error:
            raise storage_error(error, self._folder) from error

    async def listen(self, on_change: Callable[[], None]) -> None:
        """See `Database.listen`."""
        with self._translating():
            self._presence.listen(on_change)

    async def enter(self, worker: str) -> None:
        """See `Database.enter`."""
        with self._translating():
            self._presence.enter(worker)

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """See `Database.pulses`."""
        if self._failure is not None:
            self._presence.close()  # The others take this worker's runs.
            raise self._failure.with_traceback(None)
        with self._translating():
            return self._presence.pulses(workers)

    async def close(self) -> None:
        """See `Database.close`."""
        self._presence.close()
        await in_thread(self._resources.close)
