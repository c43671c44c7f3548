"""`DatabaseLeader`: serves one database during one term. What it knows of callers ends with that."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.net.environment import Environment
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import CallDatabase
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
from cache.database.raft.trial import CallerBatch
from cache.database.raft.writer import Convert, Writer
from cache.errors import ClosedError, OverloadedError, RemoteProtocolError
from cache.runtime.scope import Scope

CALLERS_MAX: Final = 10_000
"""Tickets and pulses that are remembered. A forgotten caller needs one more round trip."""

PARCEL_LIFETIME: Final = 30.0
"""Seconds for which a parcel waits for the request of its next piece."""

LATE: Final = 0.35
"""Seconds without a pulse after which a worker's member is asked whether that worker lives."""

PROBE_WAIT: Final = 0.05
"""Seconds for which a pulse waits for that response. A later one counts for the next pulse."""


@dataclass(slots=True)
class _Worker:
    count: int = 0
    heard_at: float = -math.inf
    """The time of its last pulse. Infinite while its member is asked."""
    is_dead: bool = False


class DatabaseLeader:
    """The leader's side of `RaftDatabase`.

    Args:
        is_dead: returns whether the worker of that name is known to be dead.
    """

    def __init__(
        self,
        group: HostedGroup,
        name: str,
        config: ClusterConfig,
        environment: Environment,
        is_dead: Callable[[str], Awaitable[bool]],
        rng: Random,
        scope: Scope,
        convert: Convert,
    ) -> None:
        self.group = group
        self._name, self._is_dead, self._scope = name, is_dead, scope
        self._clock, self._rng = environment.clock, rng
        self._writer = Writer(group, name, environment, scope, convert)
        self._parcel_bytes_max = config.limits.send_buffer_bytes_max
        self._parcels: dict[int, tuple[float, bytearray]] = {}
        self._tickets: dict[int, int] = {}
        self._workers: dict[str, _Worker] = {}

    @property
    def leads(self) -> bool:
        """Whether its term lasts."""
        return self._writer.leads

    async def serve(self, message: CallDatabase) -> bytes:
        """Return the response to a request; see `HostedGroup.call_database`."""
        match request := messages.decode_request(message.data):
            case ApplyBatch():
                return encode(await self._apply(request, message.remaining))
            case Upload():
                self._upload(request)
                return b""
            case Download():
                return self._download(request.parcel, request.offset, self._take(request.parcel))
            case WatchNews():
                return encode(await self._watch(request.news, message.wait))
            case Pulse():
                return encode(await self._pulse(request, message.remaining))

    async def _watch(self, seen: int, wait: float) -> int:
        ends_at = self._clock.monotonic() + wait
        while (
            self.leads
            and self._writer.news == seen
            and (left := ends_at - self._clock.monotonic()) > 0
        ):
            await self.group.await_rows(self._name, left)
        return self._writer.news

    # -- batches ---------------------------------------------------------------------------------

    async def _apply(self, request: ApplyBatch, timeout: float) -> BatchApplied:
        piece, parcel = request.piece, self._take(request.piece.parcel)
        ticket = self._tickets.get(request.caller) or self._next_ticket(request.caller)
        if request.ticket not in (None, ticket) or len(parcel) != piece.offset:
            return BatchApplied(ticket)
        batch = CallerBatch(messages.decode_batch(bytes(parcel + piece.data)), request.bytes_max)
        if request.ticket is not None:
            ticket = self._next_ticket(request.caller)
            outcomes = await self._writer.apply(batch, timeout)
        elif all(one.is_long for one in batch.operations):
            outcomes = await self._writer.read(batch, timeout)
        else:
            raise RemoteProtocolError("only a long query needs no ticket")
        parcel = bytearray(messages.encode_outcomes(outcomes))
        return BatchApplied(ticket, len(parcel), self._download(piece.parcel, 0, parcel))

    def _next_ticket(self, caller: int) -> int:
        self._tickets.pop(caller, None)
        if len(self._tickets) >= CALLERS_MAX:
            del self._tickets[next(iter(self._tickets))]
        ticket = self._tickets[caller] = 1 + self._rng.getrandbits(62)
        return ticket

    def _upload(self, piece: Upload) -> None:
        parcel = self._take(piece.parcel)
        if piece.offset == len(parcel):
            parcel += piece.data
        self._keep(piece.parcel, parcel)
        if sum(len(one) for _, one in self._parcels.values()) > self._parcel_bytes_max:
            self._take(piece.parcel)
            raise OverloadedError(
                f"the leader has over limits.send_buffer_bytes_max={self._parcel_bytes_max:,} bytes of"
                " unfinished calls; store less at once, or raise the limit"
            )

    def _download(self, number: int, offset: int, parcel: bytearray) -> bytes:
        if offset + PIECE_BYTES < len(parcel):
            self._keep(number, parcel)
        return bytes(parcel[offset : offset + PIECE_BYTES])

    def _take(self, number: int) -> bytearray:
        now = self._clock.monotonic()
        while self._parcels and self._parcels[oldest := next(iter(self._parcels))][0] < now:
            del self._parcels[oldest]
        return self._parcels.pop(number, (0.0, bytearray()))[1]

    def _keep(self, number: int, parcel: bytearray) -> None:
        self._parcels[number] = self._clock.monotonic() + PARCEL_LIFETIME, parcel

    # -- pulses ----------------------------------------------------------------------------------

    async def _pulse(self, request: Pulse, timeout: float) -> dict[str, int]:
        if self._scope.is_closed:
            raise ClosedError("this member is closing")
        if len(self._workers) > CALLERS_MAX:
            self._workers.clear()
        now = self._clock.monotonic()
        self._workers[request.worker] = _Worker(request.count, now)
        probes = []
        for name in request.workers:
            worker = self._workers.setdefault(name, _Worker())
            if worker.heard_at < now - LATE:
                worker.heard_at = math.inf
                probes.append(self._scope.spawn(self._probe(name, worker), name="jobs.probe"))
        if probes:
            await asyncio.wait(probes, timeout=PROBE_WAIT)
        await self._writer.confirm(timeout, lease=True)
        known = ((name, self._workers.get(name) or _Worker()) for name in request.workers)
        return {name: worker.count for name, worker in known if not worker.is_dead}

    async def _probe(self, name: str, worker: _Worker) -> None:
        """Ask for a late worker. A pulse that arrives meanwhile replaces `worker`, and so this verdict."""
        worker.is_dead = await self._is_dead(name)
        worker.heard_at = self._clock.monotonic() - LATE
