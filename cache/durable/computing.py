"""`Computations`: executes the runs that owners place on this worker. `owner/dispatch.py` is their side.

A *reservation* holds a slot, then the running call, then its outcome. Nothing here is stored: the owner
records the outcome, or repeats the run.

    from       to         cause
    -          QUEUED     the first `Reserve`
    QUEUED     RESERVED   the gates grant the slot
    RESERVED   RUNNING    the first `Compute`
    RUNNING    ENDED      the call returns, raises, or ends after a cancellation
    RUNNING    CHANGED    the arguments do not fit the code
    any other  GONE       the owner releases it, is gone, or lets its lease expire; or this worker is cut off
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextvars import Context
from functools import partial
from typing import Final

from msgspec.structs import replace

from cache.cluster.waiters import wait_for_event
from cache.durable.catalog import TaskSpec
from cache.durable.config import HOLDS_PER_LEASE
from cache.durable.frames import Stepless
from cache.durable.messages import Compute, Progress, Release, Reserve, Stage, WorkerRequest
from cache.durable.owner.branch import attempt_task
from cache.durable.owner.gates import Gate, Slot
from cache.durable.owner.shard import Workplace
from cache.durable.owner.stacks import awaits_lock
from cache.durable.store import Keeper
from cache.durable.values import Failure, outage_behind
from cache.errors import CodecError

_PREVIOUS: Final = {
    Stage.RESERVED: Stage.QUEUED,
    Stage.RUNNING: Stage.RESERVED,
    Stage.ENDED: Stage.RUNNING,
    Stage.CHANGED: Stage.RUNNING,
}
"""The only stage from which a reservation can reach each of these."""


class _Reservation:
    """The state of one reservation."""

    def __init__(self, request: Reserve, spec: TaskSpec, gates: dict[Gate, int]) -> None:
        self.owner = request.owner
        self.lease_seconds = request.lease
        self.spec = spec
        self.progress = Progress(Stage.QUEUED)
        self.changed = asyncio.Event()
        granted = partial(self.advance, Progress(Stage.RESERVED))
        self.slot = Slot(list(gates), granted, request.priority, gates)
        self.task: asyncio.Task[None] | None = None
        self.lease: asyncio.TimerHandle | None = None
        self.is_cancelled = False
        """Whether the owner has cancelled the call. A repeated request must not end its clean-up."""

    @property
    def stage(self) -> Stage:
        """The current stage."""
        return self.progress.stage

    def advance(self, progress: Progress) -> None:
        """Enter the next stage, and wake the requests that wait for it."""
        assert progress.stage is Stage.GONE or self.stage is _PREVIOUS[progress.stage]
        self.progress = progress
        self.changed.set()
        self.changed = asyncio.Event()


class Computations:
    """Serves the requests of owners. An owner may repeat any request."""

    def __init__(self, workplace: Workplace, keeper: Keeper) -> None:
        self._workplace = workplace
        self._keeper = keeper
        self._resources = {name: Gate(size) for name, size in workplace.config.resources.items()}
        self._reservations: dict[str, _Reservation] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no call executes here, and no outcome waits for its owner."""
        return all(one.stage is Stage.QUEUED for one in self._reservations.values())

    async def serve(self, request: WorkerRequest) -> Progress:
        """Apply a request. While the reservation is queued or running, wait a little for the next stage."""
        if isinstance(request, Release) and not request.may_wait:
            self._drop(request.id)
        elif isinstance(request, Reserve) and request.id not in self._reservations:
            self._reserve(request)
        if (reservation := self._reservations.get(request.id)) is None:
            return self._gone()
        self._renew(request.id, reservation)
        match request, reservation.stage:
            case Reserve(priority=priority), Stage.QUEUED:
                reservation.slot.reorder(priority)
            case Compute() as compute, Stage.RESERVED:
                self._start(reservation, compute)
            case Release(), Stage.RUNNING if not reservation.is_cancelled:
                assert reservation.task is not None
                reservation.is_cancelled = reservation.task.cancel()
        may_wait = isinstance(request, Compute) or request.may_wait
        if may_wait and reservation.stage in (Stage.QUEUED, Stage.RUNNING):
            await wait_for_event(reservation.changed, reservation.lease_seconds / HOLDS_PER_LEASE)
        return reservation.progress

    def drop_owners(self, owners: Collection[str]) -> None:
        """End the reservations of owners that are gone. Their successors repeat the runs."""
        for name in [name for name, one in self._reservations.items() if one.owner in owners]:
            self._drop(name)

    def drop_all(self) -> None:
        """End all reservations."""
        self.drop_owners({one.owner for one in self._reservations.values()})

    def _reserve(self, request: Reserve) -> None:
        workplace = self._workplace
        spec = workplace.catalog.tasks.get(request.task)
        is_open = workplace.is_worker and not self._keeper.is_cut_off
        if request.worker != workplace.member or spec is None or not is_open:
            return
        if spec.version < request.version:
            return
        # All slots take their resources in the order of the names, so none waits for another in a circle.
        gates = {workplace.suspects: 1} if request.is_suspect else {}
        gates |= {self._resources[name]: amount for name, amount in request.on.resources.items()}
        if not spec.is_async:
            gates[workplace.threads.gate] = 1
        gates[workplace.bodies] = 1
        request = replace(request, lease=request.lease or workplace.config.reservation_lease)
        reservation = self._reservations[request.id] = _Reservation(request, spec, gates)
        reservation.slot.request()

    def _renew(self, name: str, reservation: _Reservation) -> None:
        if reservation.lease is not None:
            reservation.lease.cancel()
        lease = reservation.lease_seconds
        reservation.lease = asyncio.get_running_loop().call_later(lease, self._drop, name)

    def _start(self, reservation: _Reservation, request: Compute) -> None:
        async def compute() -> None:
            outcome = await self._call(reservation.spec, request)
            if reservation.stage is Stage.RUNNING:  # Otherwise it is gone.
                reservation.advance(outcome)

        def end(_: object) -> None:
            reservation.slot.release()
            if reservation.stage is Stage.RUNNING:
                failure = Failure.of(reservation.spec.cancelled_error())
                reservation.advance(Progress(Stage.ENDED, failure=failure))

        reservation.advance(Progress(Stage.RUNNING))
        name = f"compute.{reservation.spec.name}"
        reservation.task = Context().run(self._workplace.scope.spawn, compute(), name=name)
        reservation.task.add_done_callback(end)
        reservation.slot.is_blocked = partial(awaits_lock, reservation.task)

    async def _call(self, spec: TaskSpec, request: Compute) -> Progress:
        try:
            args, kwargs = spec.signature.decode(request.arguments)
        except CodecError as error:
            if (outage := outage_behind(error)) is not None:
                return Progress(Stage.ENDED, failure=outage)
            return Progress(Stage.CHANGED, str(error).encode())
        frame = Stepless(request.call_id, request.token, request.version)
        try:
            result = await attempt_task(spec, args, kwargs, frame, self._workplace)
        except Exception as error:  # noqa: BLE001  # The root of the application's code.
            return Progress(Stage.ENDED, failure=Failure.of(error))
        return Progress(Stage.ENDED, result)

    def _gone(self) -> Progress:
        return Progress(Stage.GONE, is_leaving=not self._workplace.is_worker)

    def _drop(self, name: str) -> None:
        """End a reservation. A body that ignores the cancellation keeps its slot until it ends."""
        if (reservation := self._reservations.pop(name, None)) is None:
            return
        reservation.advance(self._gone())
        if reservation.lease is not None:
            reservation.lease.cancel()
        if reservation.task is None:
            reservation.slot.release()
        else:
            reservation.task.cancel()
        if not self._workplace.is_worker:
            self._workplace.attention.set()
