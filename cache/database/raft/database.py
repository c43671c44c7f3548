"""`RaftDatabase`: one process's calls to the leader of the group that holds its application."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.net.environment import Environment
from cache.cluster.raft.relay_messages import Attend
from cache.consistent.caller import GroupCaller
from cache.consistent.consistent import Consistent
from cache.database.base import Database
from cache.database.jobs.operation import Operation
from cache.database.raft import messages
from cache.database.raft.messages import (
    PIECE_BYTES,
    ApplyBatch,
    BatchApplied,
    Download,
    Pulse,
    Upload,
    WatchNews,
    encode,
)
from cache.errors import CacheError, IndeterminateError, NoQuorumError, TooLargeError
from cache.runtime.retries import BACKGROUND
from cache.runtime.scope import Scope

# Any: the results of operations of all kinds.

WATCH_HOLD: Final = 2.0
"""Seconds of one long poll. A split is noticed only after that."""

PULSE_TIMEOUT: Final = 1.0

BYTES_PER_SECOND: Final = 500_000
"""A large batch gets more time, as if its rows reached the voters at this rate."""


class MemberAccess(Protocol):
    """A member, as this process reaches it: directly, or as a worker of its host."""

    config: ClusterConfig
    environment: Environment
    consistent: Consistent
    rng: Random

    async def attend(self, message: Attend, timeout: float) -> Address:
        """Tell the member that a worker lives or leaves; return the member's address."""


class RaftDatabase(Database):
    """The database of the application `name`.

    Args:
        address: that of this process's member.
        bytes_max: see `AppConfig.raft_bytes_max`.
        on_closed: awaited at the end of `close`.
    """

    def __init__(
        self,
        link: MemberAccess,
        name: str,
        address: Address,
        bytes_max: int | None = None,
        on_closed: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._link, self._name, self._bytes_max, self._on_closed = link, name, bytes_max, on_closed
        seed = link.rng.getrandbits(62)
        super().__init__(link.environment.clock, self._label(address), seed)
        group = link.consistent._access("app", name).context.group
        assert isinstance(group, GroupCaller), "a cluster keeps its groups in Raft"
        self._call = partial(group.call_database, name)
        self._scope = Scope(f"jobs.{name}")
        self._numbers = itertools.count(seed)
        self._ticket, self._worker = 0, ""

    def _label(self, address: Address) -> str:
        return f"{address}/{self._link.environment.pid() or 0}"

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """See `Database.apply`."""
        parcel, deadline = messages.encode_batch(operations), self.clock.monotonic() + timeout
        if len(parcel) > (limit := self._link.config.limits.send_buffer_bytes_max // 4):
            raise TooLargeError(
                f"app {self._name!r}: a call has {len(parcel):,} bytes, and Raft takes {limit:,}, a quarter"
                " of limits.send_buffer_bytes_max; store less at once, or raise that"
            )
        deadline += len(parcel) / BYTES_PER_SECOND
        is_long = all(one.is_long for one in operations)
        while (left := deadline - self.clock.monotonic()) > 0:
            number = next(self._numbers)
            applied = await self._send(number, parcel, left, is_long=is_long)
            if not is_long:
                self._ticket = applied.ticket
            if applied.size:
                outcomes = await self._receive(number, applied, timeout)
                return messages.decode_outcomes(outcomes, operations)
        raise NoQuorumError(
            f"app {self._name!r}: its group had no lasting leader for {timeout:g} s"
        )

    async def _send(
        self, number: int, parcel: bytes, timeout: float, *, is_long: bool
    ) -> BatchApplied:
        deadline = self.clock.monotonic() + timeout
        *starts, last = range(0, len(parcel), PIECE_BYTES)
        for start in starts:
            piece = Upload(number, start, parcel[start : start + PIECE_BYTES])
            await self._call(encode(piece), deadline - self.clock.monotonic())
        ticket = None if is_long else self._ticket
        request = ApplyBatch(
            Upload(number, last, parcel[last:]), self.seed, ticket, self._bytes_max
        )
        left = deadline - self.clock.monotonic()
        return messages.decode_applied(await self._call(encode(request), left, writes=True))

    async def _receive(self, number: int, applied: BatchApplied, timeout: float) -> bytes:
        parcel = bytearray(applied.data)
        while len(parcel) < applied.size:
            try:
                piece = await self._call(encode(Download(number, len(parcel))), timeout)
            except CacheError as error:
                raise IndeterminateError(f"app {self._name!r}: {error}") from error
            if not piece:
                raise IndeterminateError(f"app {self._name!r}: its leader changed during the call")
            parcel += piece
        return bytes(parcel)

    async def listen(self, on_change: Callable[[], None]) -> None:
        """See `Database.listen`."""
        self._scope.spawn(self._watch(on_change), name="watch")

    async def _watch(self, on_change: Callable[[], None]) -> None:
        seen, timeout = -1, self._link.config.operation_timeout
        while True:
            poll = partial(self._call, encode(WatchNews(seen)), timeout, wait=WATCH_HOLD)
            if (news := messages.decode_news(await BACKGROUND.run(poll))) != seen:
                seen = news
                on_change()

    async def enter(self, worker: str) -> None:
        """See `Database.enter`."""
        await self._leave()
        self._worker = worker
        await self._attend()

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """See `Database.pulses`."""
        await self._attend()  # The member may have restarted, or the connection to it.
        pulse = Pulse(self._worker, next(self._numbers), list(workers))
        return {**messages.decode_pulses(await self._call(encode(pulse), PULSE_TIMEOUT))}

    async def _attend(self) -> None:
        address = await self._link.attend(Attend(self._name, self._worker), PULSE_TIMEOUT)
        self.label = self._label(address)

    async def _leave(self) -> None:
        if worker := self._worker:
            self._worker = ""
            with suppress(CacheError):  # Then the connection has ended.
                await self._link.attend(Attend(self._name, worker, is_leaving=True), PULSE_TIMEOUT)

    async def close(self) -> None:
        """See `Database.close`."""
        on_closed, self._on_closed = self._on_closed, None
        try:
            await self._scope.close()
            await self._leave()
        finally:
            if on_closed is not None:
                await on_closed()
