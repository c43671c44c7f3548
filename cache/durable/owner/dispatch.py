"""`Dispatcher`: finds workers for the runs of tasks that have `on=`. `computing.py` is the workers' side.

The runs of one task and one selection wait in a *lane*. While any waits, the lane queues for one slot at each
selected worker. Whichever worker has a free slot first gets the first run, so nobody polls a busy worker.
The lane queues with the priority of its first run, and notifies the workers when that changes.

A `RemoteSlot` is the owner's handle of one reservation. It passes through these methods of `Dispatcher`:

    stage at the worker   method          request            until
    QUEUED                `_reserve`      `Reserve`          the worker has a slot, or no run waits
    RESERVED              `_renew_later`  `Reserve`          the start of the run is stored
    RUNNING               `compute`       `Compute`          the call ends
    RUNNING, cancelled    `compute`       waiting `Release`  the call has cleaned up
    any                   `_release`      `Release`
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from cache.asyncio_cleanup import time_limit
from cache.cluster.ids import Address
from cache.durable.holds import Holds
from cache.durable.messages import Compute, Progress, Release, Reserve, Stage, WorkerRequest
from cache.durable.owner.execution import Changed, Interrupted, Outcome
from cache.durable.owner.gates import Gate, Slot
from cache.durable.owner.shard import Workplace
from cache.durable.owner.stored_run import StoredRun
from cache.durable.placement import Offer, Rank, Workers
from cache.durable.records import RunState
from cache.errors import CacheError
from cache.retries import BACKGROUND

REJECTION_INTERVAL: Final = 1.0
"""Seconds before the next request to a worker that rejected a task, or did not respond."""

CallWorker = Callable[[Address, WorkerRequest, float], Awaitable[Progress]]
"""Sends a request to a worker, which may be this one, with a timeout in seconds."""


@dataclass(eq=False, slots=True)
class RemoteSlot:
    """A slot that this owner has reserved in a worker, or queues for."""

    id: str
    worker: str
    offer: Offer
    """The last state that the worker has published."""
    timeout: asyncio.Timeout | None = None
    """The timeout of the current request. It expires at once when the worker is gone."""
    renewal: asyncio.TimerHandle | None = None
    """Renews the lease between the grant and the call, while the owner waits for its store."""

    def stop_renewal(self) -> None:
        """Cancel `renewal`, if there is one."""
        if self.renewal is not None:
            self.renewal.cancel()


class Lane(Gate):
    """The last gate of a placed run. Each admitted run holds a slot in a worker until it leaves the gate."""

    def __init__(
        self,
        template: Reserve,
        on_waiting: Callable[[Lane], None],
        on_left: Callable[[RemoteSlot], None],
    ) -> None:
        super().__init__(0)
        self.template = template
        """The request for a slot, without its id, worker and priority."""
        self.queued_at: set[str] = set()
        """The workers at which this lane queues."""
        self.requests: dict[asyncio.Timeout, int] = {}
        """The priority of each open request for a slot, by the timeout that interrupts it."""
        self._admitted: dict[Slot, RemoteSlot] = {}
        self._on_waiting = on_waiting
        self._on_left = on_left

    def enter(self, slot: Slot) -> None:
        """See `Gate.enter`."""
        is_first = self.first() is None
        super().enter(slot)
        self._interrupt_outdated()
        if is_first:
            self._on_waiting(self)

    def assign(self, slot: Slot, remote: RemoteSlot) -> None:
        """Admit a waiting run, which holds `remote` from now on."""
        self._admitted[slot] = remote
        self.admit(slot)  # This starts the run, through the slot's `on_granted`.

    def remote_of(self, slot: Slot) -> RemoteSlot:
        """Return the slot in a worker that an admitted run holds."""
        return self._admitted[slot]

    def leave(self, slot: Slot) -> None:
        """See `Gate.leave`."""
        super().leave(slot)
        self._on_left(self._admitted.pop(slot))

    def _remove(self, slot: Slot) -> None:
        super()._remove(slot)
        self._interrupt_outdated()

    def _interrupt_outdated(self) -> None:
        first = self.first()
        # An unneeded request with resources delays smaller runs. One without stays for the next run.
        if first is not None or self.template.on.resources:
            for timeout, priority in self.requests.items():
                if (first is None or priority != first.priority) and not timeout.expired():
                    timeout.reschedule(0)


class Dispatcher:
    """Places the runs of all shards of a member."""

    def __init__(self, workplace: Workplace, send: CallWorker, holds: Holds) -> None:
        self._workplace = workplace
        self._send = send
        self._holds = holds
        self._members: Mapping[str, Offer] = {}
        self._lanes: WeakValueDictionary[str, Lane] = WeakValueDictionary()
        self._remotes: dict[RemoteSlot, None] = {}

    def lane(self, task: str, on: Workers, *, version: int, is_suspect: bool) -> Lane:
        """Return the gate for the runs of a task with this selection and version."""
        owner, lease = self._workplace.member, self._workplace.config.reservation_lease
        template = Reserve("", owner, "", task, on, 0, is_suspect, lease=lease, version=version)
        if (lane := self._lanes.get(key := repr(template))) is None:
            lane = self._lanes[key] = Lane(template, self._queue_at_workers, self._release)
        return lane

    def follow(self, members: Mapping[str, Offer]) -> Collection[str]:
        """Replace the list of living members, which begins with this one; return those that are gone."""
        gone, self._members = self._members.keys() - members.keys(), members
        for one in self._remotes:
            one.offer = members.get(one.worker, one.offer)
            if one.worker in gone and one.timeout is not None and not one.timeout.expired():
                one.timeout.reschedule(0)
        for lane in list(self._lanes.values()):
            self._queue_at_workers(lane)
        return gone

    def is_alive(self, member: str) -> bool:
        """Return whether the latest list of living members includes `member`."""
        return member in self._members

    async def compute(self, remote: RemoteSlot, run: StoredRun) -> Outcome:
        """Let a worker execute one attempt of a run."""
        remote.stop_renewal()
        record = run.record
        call_id = record.call_id or record.id
        request = Compute(remote.id, call_id, run.shard.token, record.version, run.arguments)
        try:
            while (progress := await self._call_worker(remote, request)).stage is Stage.RUNNING:
                request = replace(request, arguments=b"")
        except asyncio.CancelledError:
            # The run keeps its place in its queue while the call cleans up. A halt ends this wait.
            if record.state is RunState.CANCELLED and not run.shard.is_lost:
                cancel = Release(remote.id, may_wait=True)
                while (await self._call_worker(remote, cancel)).stage is Stage.RUNNING:
                    pass
            raise
        if progress.stage is Stage.ENDED:
            return progress.failure or progress.value
        if progress.stage is Stage.CHANGED:
            return Changed(progress.value.decode())
        is_leaving = progress.is_leaving or remote.offer.rank is Rank.LEAVING
        return Interrupted(is_crash=not is_leaving)

    def _release(self, remote: RemoteSlot) -> None:
        """Cancel the call at the worker, and discard it there. If that fails, the lease expires."""
        remote.stop_renewal()
        del self._remotes[remote]
        # A worker that counts as gone may still execute the call.
        send = self._call_worker if self.is_alive(remote.worker) else self._send_once
        self._spawn(send(remote, Release(remote.id)), "release")

    def _renew_later(self, remote: RemoteSlot, template: Reserve) -> None:
        """Keep a granted slot. If its lease expired, a stalled store would look like a crashed worker."""

        def renew() -> None:
            request = replace(template, id=remote.id, worker=remote.worker)
            self._spawn(self._send_once(remote, request), "renew")
            self._renew_later(remote, template)

        hold = self._workplace.config.reservation_hold
        remote.renewal = asyncio.get_running_loop().call_later(hold, renew)

    async def _send_once(self, remote: RemoteSlot, request: WorkerRequest) -> None:
        """Send a request without repeating it, and ignore its outcome."""
        lease = self._workplace.config.reservation_lease
        with suppress(CacheError):
            await self._send(remote.offer.address, request, lease)

    def _spawn(self, work: Coroutine[Any, Any, Any], name: str) -> None:
        Context().run(self._workplace.scope.spawn_if_open, work, name=name)

    def _queue_at_workers(self, lane: Lane) -> None:
        """Start `_feed` for each selected worker at which a waiting lane does not queue yet."""
        for worker, offer in self._members.items():
            if (
                worker not in lane.queued_at
                and offer.profile.fits(lane.template.on)
                and self._next(lane, worker)
            ):
                lane.queued_at.add(worker)
                self._spawn(self._feed(lane, worker), "feed")

    def _next(self, lane: Lane, worker: str) -> Slot | None:
        """Return the run that `worker` should get next, unless it or this member takes no work."""
        offer = self._members.get(worker)
        is_open = offer is not None and offer.rank is Rank.WORKER and self._workplace.is_worker
        return lane.first() if is_open else None

    async def _feed(self, lane: Lane, worker: str) -> None:
        """Pass the runs of a lane to one worker, as its slots become free."""
        rng = self._workplace.rng
        while self._next(lane, worker):
            remote = RemoteSlot(f"{rng.getrandbits(96):024x}", worker, self._members[worker])
            self._remotes[remote] = None
            stage = Stage.QUEUED
            while stage is Stage.QUEUED and (slot := self._next(lane, worker)) is not None:
                stage = await self._reserve(lane, remote, slot.priority)
            if stage is Stage.RESERVED and (slot := self._next(lane, worker)) is not None:
                self._renew_later(remote, lane.template)
                lane.assign(slot, remote)
            else:
                self._release(remote)
            if stage is Stage.GONE:
                await asyncio.sleep(REJECTION_INTERVAL)
        lane.queued_at.discard(worker)

    async def _reserve(self, lane: Lane, remote: RemoteSlot, priority: int) -> Stage:
        """Wait a little for a slot, but only while the lane's first run has this priority."""
        request = replace(lane.template, id=remote.id, worker=remote.worker, priority=priority)
        wait = self._workplace.config.reservation_hold
        try:
            async with time_limit(None) as timeout:
                lane.requests[timeout] = priority
                async with self._holds.enter(remote.offer.address, wait) as may_wait:
                    return (
                        await self._call_worker(remote, replace(request, may_wait=may_wait))
                    ).stage
        except TimeoutError:
            return Stage.QUEUED
        finally:
            del lane.requests[timeout]

    async def _call_worker(self, remote: RemoteSlot, request: WorkerRequest) -> Progress:
        """Repeat a request until the worker responds, is gone, or has let the lease expire."""
        lease = self._workplace.config.reservation_lease

        async def attempt() -> Progress:
            if remote.worker not in self._members:
                return Progress(Stage.GONE)
            return await self._send(remote.offer.address, request, lease)

        try:
            async with time_limit(lease) as remote.timeout:
                return await BACKGROUND.run(attempt)
        except TimeoutError:
            return Progress(Stage.GONE)
        finally:
            remote.timeout = None
