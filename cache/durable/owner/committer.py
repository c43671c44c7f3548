"""`Committer`: stores the changes of all shards of a member. Each write takes all changes that wait.

An owner changes its memory first, and hands the same changes to the committer. It shows nobody an effect of
them before `stored` returns. The committer repeats a failed write before any later one, so the store always
holds a state that the memory once had.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from cache.durable.errors import FencedError
from cache.durable.store import Changes, Records, ShardWrite
from cache.errors import (
    CacheError,
    IndeterminateError,
    NotOwnerError,
    OverloadedError,
    UnavailableError,
)
from cache.logs import GuardedLogger
from cache.retries import BACKGROUND

logger = GuardedLogger(__name__)

PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of unwritten changes above which new requests are rejected."""

LINGER: Final = 0.005
"""Seconds for which a change that nobody awaits, such as the end of a run, waits to share a write."""

STALLED_WRITE: Final = 1.0
"""Seconds after which a write, including its repetitions, counts as a stall of the store."""


@dataclass(slots=True)
class _Batch:
    changes: Changes = field(default_factory=dict)
    waiters: list[asyncio.Future[None]] = field(default_factory=list)

    def finish(self, error: CacheError | None = None) -> None:
        for waiter in self.waiters:
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(None)
            else:
                waiter.set_exception(type(error)(*error.args))


Ownership = tuple[int, int]
"""A shard and its token."""


class Committer:
    """Gathers changes and writes them, for as long as `run` runs."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._pending: dict[Ownership, _Batch] = {}
        self._pending_bytes = 0
        self._wake = asyncio.Event()
        self._linger: asyncio.TimerHandle | None = None
        """Starts the next write if nobody requests it."""
        self._task: asyncio.Task[None] | None = None
        self._problem = ""
        """The error of the store; empty while it works."""
        self._write_began_at = math.inf
        """The loop's time at the start of the current write; infinite between writes."""
        self._stall_ended_at = -math.inf

    @property
    def has_stopped(self) -> bool:
        """Whether `run` was cancelled. That is also the first sign of an event loop that shuts down."""
        return self._task is not None and self._task.cancelling() > 0

    def has_stalled(self, *, within: float) -> bool:
        """Return whether the store stalls now, or has done so in the last `within` seconds."""
        now = asyncio.get_running_loop().time()
        return now - self._write_began_at > STALLED_WRITE or now - self._stall_ended_at < within

    def check_writable(self) -> None:
        """Raise a `RejectedError` if the store fails or is far behind."""
        if self._problem:
            raise UnavailableError(self._problem)
        if self._pending_bytes > PENDING_BYTES_MAX:
            raise OverloadedError(f"{self._pending_bytes:,} bytes wait for the disk; slow down")

    def check_space(self, *, is_step: bool) -> None:
        """Raise `OverloadedError` if the store is too full for new work."""
        self._records.check_space(is_step=is_step)

    def put(self, ownership: Ownership, key: bytes, value: bytes | None) -> None:
        """Add a change to the next write, which begins within `LINGER` unless the store is busy."""
        if not self._pending:
            self._linger = asyncio.get_running_loop().call_later(LINGER, self._wake.set)
        self._batch(ownership).changes[key] = value
        self._pending_bytes += len(value or key)

    def stored(self, ownership: Ownership) -> asyncio.Future[None]:
        """Request the next write, and return its future. It also proves that the token is still the latest.

        It raises `NotOwnerError` if that write was rejected, and `IndeterminateError` if that is unknown.
        """
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._batch(ownership).waiters.append(waiter)
        self._wake.set()
        return waiter

    def _batch(self, ownership: Ownership) -> _Batch:
        if (batch := self._pending.get(ownership)) is None:
            batch = self._pending[ownership] = _Batch()
        return batch

    async def run(self) -> None:
        """Write until cancelled."""
        self._task, loop = asyncio.current_task(), asyncio.get_running_loop()
        writing: dict[Ownership, _Batch] = {}
        try:
            while True:
                await self._wake.wait()
                await asyncio.sleep(0)  # The runs that have just started share this write.
                self._wake.clear()
                if self._linger is not None:
                    self._linger.cancel()
                writing, self._pending, self._pending_bytes = self._pending, {}, 0
                self._write_began_at = loop.time()
                await BACKGROUND.run(partial(self._write, writing), on_error=self._note_problem)
                if loop.time() - self._write_began_at > STALLED_WRITE:
                    self._stall_ended_at = loop.time()
                self._write_began_at = math.inf
        finally:
            for batch in (*writing.values(), *self._pending.values()):
                batch.finish(IndeterminateError("the worker stopped during the write"))

    async def _write(self, batches: dict[Ownership, _Batch]) -> None:
        # An attempt that failed may have taken effect.
        error_type = IndeterminateError if self._problem else NotOwnerError
        while batches:
            try:
                await self._records.write(
                    [ShardWrite(*key, batches[key].changes) for key in batches]
                )
                break
            except FencedError as error:
                # A shard may be here twice, if it left and came back. The earlier token is the outdated one.
                for shard in dict.fromkeys(error.shards):
                    batches.pop(min(key for key in batches if key[0] == shard)).finish(
                        error_type(f"shard {shard} has a new owner")
                    )
        self._problem = ""
        for batch in batches.values():
            batch.finish()

    def _note_problem(self, error: Exception) -> None:
        if not self._problem:
            logger.error("durable.write_failed error=%r", error, exc_info=error)
        self._problem = str(error) or repr(error)
