"""The replicated state of locks, semaphores and elections. Pure.

An acquire request is queued or granted. A session and an *owner* number, which the caller uses once,
identify it. Requests are granted in log order, even if a later one needs fewer permits.

The fencing token is the index of the entry that made the grant, so tokens rise whatever happens to the
object. If one entry grants a lock twice, it also ends the first grant, whose token no caller can have seen.
An object without holders and waiters is removed, because its next token needs no state.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from sortedcontainers import SortedDict

from cache.consistent.state.budget import StateBudget
from cache.consistent.state.commands import (
    GRANTED,
    PERMITS_MAX,
    VALUE_BYTES_MAX,
    WAITERS_MAX,
    WITHDRAWN_MAX,
    AcquirePermits,
    AwaitGrant,
    Code,
    CommandFailure,
    CommandResponse,
    Ended,
    GroupResult,
    PermitHolders,
    PermitsGranted,
    Queued,
    ReadHolders,
    ReleasePermits,
    RenewPermits,
    StructureKind,
    Withdraw,
)
from cache.values.durations import LEASE_MAX, LEASE_MIN

Holder = tuple[int, int]
"""Session and owner."""
Place = tuple[StructureKind, bytes]
"""Kind and name of an object."""
Saved = tuple[int, int, int, float, bytes, int, float]
"""A request in a snapshot: session, owner, permits, lease, value, token, lease expiry (0: none)."""
State = tuple[
    float,
    list[tuple[StructureKind, bytes, int, list[Saved], list[Saved]]],
    list[tuple[int, list[tuple[StructureKind, bytes, int]]]],
]

NOBODY: Final = PermitHolders(0, 0, b"", 0, 0)


@dataclass(slots=True)
class _AcquireRequest:
    permits: int
    lease: float
    value: bytes
    token: int = 0
    ends_at: float = math.inf


@dataclass(slots=True)
class _Object:
    """One lock, semaphore or election: its capacity, and its holders and waiters in order."""

    capacity: int
    holding: dict[Holder, _AcquireRequest] = field(default_factory=dict)
    waiting: dict[Holder, _AcquireRequest] = field(default_factory=dict)
    taken: int = 0
    """Number of permits held."""

    def hold(self, holder: Holder, request: _AcquireRequest) -> None:
        """Add `request` to the holders."""
        self.holding[holder] = request
        self.taken += request.permits

    def drop(self, holder: Holder) -> _AcquireRequest | None:
        """Remove and return a holder's or waiter's request; None if there is none."""
        request = self.holding.pop(holder, None)
        if request is None:
            return self.waiting.pop(holder, None)
        self.taken -= request.permits
        return request


class Grants:
    """All locks, semaphores and elections of a group."""

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._objects: dict[Place, _Object] = {}
        self._sessions: dict[int, dict[tuple[StructureKind, bytes, int], None]] = {}
        """Index of the requests by session. It is derived from the objects, so snapshots omit it."""
        self._leases: SortedDict[tuple[float, StructureKind, bytes, Holder], None] = SortedDict()
        """Index of the leases by expiry. Snapshots omit it."""
        self._withdrawn: dict[int, dict[tuple[StructureKind, bytes, int], None]] = {}
        self._time = 0.0

    # -- commands --------------------------------------------------------------------------------

    def apply(
        self,
        command: AcquirePermits | ReleasePermits | Withdraw | RenewPermits,
        session: int,
        index: int,
    ) -> CommandResponse:
        """Apply a command of a session."""
        match command:
            case AcquirePermits():
                return self._acquire(command, session, index)
            case ReleasePermits():
                return self._release(command, session, index)
            case Withdraw():
                return self._withdraw(command, session, index)
            case RenewPermits():
                return self._renew(command, session)

    def _acquire(self, command: AcquirePermits, session: int, index: int) -> CommandResponse:
        """Queue a request. Grant it at once if there are no waiters and enough free permits."""
        if failure := _rejection(command, session):
            return failure
        if self._take_withdrawn(session, (command.kind, command.name, command.owner)):
            return CommandFailure(Code.WITHDRAWN)
        place, holder = (command.kind, command.name), (session, command.owner)
        held = self._objects.get(place) or _Object(command.capacity)
        if held.capacity != command.capacity:
            return CommandFailure(Code.MISMATCH, held.capacity)
        if holder in held.holding or holder in held.waiting:
            return CommandFailure(Code.CLAIMED)
        if not command.wait and (held.waiting or held.taken + command.permits > held.capacity):
            return CommandFailure(Code.HELD)
        if len(held.waiting) >= WAITERS_MAX:
            return CommandFailure(Code.WAITERS, WAITERS_MAX)
        if not self._budget.has(_size(command.name, command.value)):
            return CommandFailure(Code.FULL, self._budget.limit)
        self._objects[place] = held
        request = _AcquireRequest(command.permits, command.lease, command.value)
        self._enter(place, holder, request)
        held.waiting[holder] = request
        self._grant(place, held, index)
        if holder in held.holding:
            return PermitsGranted(index, session)
        return Queued(session, len(held.waiting) - 1)

    def _release(self, command: ReleasePermits, session: int, index: int) -> CommandResponse:
        """Release the grant with the command's token."""
        request = self._held(command, session)
        if request is None:
            return GroupResult(False)
        self._leave((command.kind, command.name), (session, command.owner), index)
        return GroupResult(True)

    def _withdraw(self, command: Withdraw, session: int, index: int) -> CommandResponse:
        """Remove a request. If it has not arrived yet, remember to reject it."""
        if session == 0:
            return CommandFailure(Code.NO_SESSION)
        place, holder = (command.kind, command.name), (session, command.owner)
        if self._leave(place, holder, index):
            return GroupResult(True)
        withdrawn = self._withdrawn.setdefault(session, {})
        withdrawn[(command.kind, command.name, command.owner)] = None
        if len(withdrawn) > WITHDRAWN_MAX:
            del withdrawn[next(iter(withdrawn))]
        return GroupResult(False)

    def _renew(self, command: RenewPermits, session: int) -> CommandResponse:
        """Restart a lease."""
        request = self._held(command, session)
        if request is None:
            return GroupResult(False)
        self._lease((command.kind, command.name), (session, command.owner), request)
        return GroupResult(True)

    # -- expiry ----------------------------------------------------------------------------------

    @property
    def due_at(self) -> float:
        """The group's time at which the next lease expires; infinite without a lease."""
        return self._leases.peekitem(0)[0][0] if self._leases else math.inf

    def advance(self, time: float, index: int) -> None:
        """Set the group's time, and expire the leases that are due."""
        self._time = time
        while self._leases:
            ends_at, kind, name, holder = self._leases.peekitem(0)[0]
            if ends_at > time:
                return
            self._leave((kind, name), holder, index)

    def session_ended(self, session: int, index: int) -> None:
        """Remove all requests of `session`, and grant their permits to the next waiters.

        Another request of the same session may get the permits first; the same entry then removes it too.
        """
        for kind, name, owner in list(self._sessions.get(session, ())):
            self._leave((kind, name), (session, owner), index)
        self._withdrawn.pop(session, None)

    # -- queries ---------------------------------------------------------------------------------

    def await_grant(self, query: AwaitGrant) -> CommandResponse | None:
        """Return `PermitsGranted` or `Ended` for a request; None while it is queued."""
        held = self._objects.get((query.kind, query.name))
        holder = (query.session, query.owner)
        if held is not None and holder in held.waiting:
            return None
        if held is None or holder not in held.holding:
            return Ended()
        return PermitsGranted(held.holding[holder].token, query.session)

    def look(self, query: ReadHolders) -> CommandResponse | None:
        """Return an object's holders; None while the latest token equals `query.unless`."""
        seats = self._seats(query.kind, query.name)
        return None if seats.token == query.unless else seats

    def _seats(self, kind: StructureKind, name: bytes) -> PermitHolders:
        held = self._objects.get((kind, name))
        if held is None or not held.holding:
            return NOBODY
        (session, _), latest = next(reversed(held.holding.items()))
        return PermitHolders(latest.token, session, latest.value, held.taken, len(held.waiting))

    # -- snapshots -------------------------------------------------------------------------------

    def state(self) -> State:
        """Return the whole state, with objects sorted and requests in queue order."""
        objects = [
            (kind, name, held.capacity, _saved(held.holding), _saved(held.waiting))
            for (kind, name), held in sorted(self._objects.items(), key=lambda item: item[0])
        ]
        withdrawn = [
            (session, list(requests)) for session, requests in sorted(self._withdrawn.items())
        ]
        return self._time, objects, withdrawn

    def restore(self, state: State) -> None:
        """Load a result of `state` into this empty instance."""
        self._time, objects, withdrawn = state
        self._withdrawn = {session: dict.fromkeys(requests) for session, requests in withdrawn}
        for kind, name, capacity, holding, waiting in objects:
            held = self._objects[kind, name] = _Object(capacity)
            for session, owner, permits, lease, value, token, ends_at in (*holding, *waiting):
                holder, request = (session, owner), _AcquireRequest(permits, lease, value, token)
                self._enter((kind, name), holder, request)
                if token == 0:
                    held.waiting[holder] = request
                    continue
                held.hold(holder, request)
                if ends_at:
                    request.ends_at = ends_at
                    self._leases[ends_at, kind, name, holder] = None
        self.mark_changed()

    def mark_changed(self) -> None:
        """Report every object and every request as changed."""
        for place, held in self._objects.items():
            self._budget.changed(*place)
            for holder in (*held.holding, *held.waiting):
                self._budget.changed(*place, request_key(holder))

    # -- steps -----------------------------------------------------------------------------------

    def _held(self, command: ReleasePermits | RenewPermits, session: int) -> _AcquireRequest | None:
        held = self._objects.get((command.kind, command.name))
        request = None if held is None else held.holding.get((session, command.owner))
        return request if request is not None and request.token == command.token else None

    def _take_withdrawn(self, session: int, request: tuple[StructureKind, bytes, int]) -> bool:
        withdrawn = self._withdrawn.get(session)
        if withdrawn is None or request not in withdrawn:
            return False
        del withdrawn[request]
        if not withdrawn:
            del self._withdrawn[session]
        return True

    def _enter(self, place: Place, holder: Holder, request: _AcquireRequest) -> None:
        session, owner = holder
        self._budget.changed(*place, request_key(holder))
        self._budget.take(_size(place[1], request.value))
        self._sessions.setdefault(session, {})[*place, owner] = None

    def _leave(self, place: Place, holder: Holder, index: int) -> bool:
        """Remove a request and grant the freed permits; return whether the request existed."""
        held = self._objects.get(place)
        request = None if held is None else held.drop(holder)
        if held is None or request is None:
            return False
        session, owner = holder
        del self._sessions[session][*place, owner]
        if not self._sessions[session]:
            del self._sessions[session]
        self._leases.pop((request.ends_at, *place, holder), None)
        self._budget.changed(*place, request_key(holder))
        self._budget.give(_size(place[1], request.value))
        self._grant(place, held, index)
        if not held.holding and not held.waiting:
            del self._objects[place]
        return True

    def _grant(self, place: Place, held: _Object, index: int) -> None:
        """Grant permits to the waiters in order, until one needs more than are free."""
        self._budget.changed(*place)
        while held.waiting:
            holder, request = next(iter(held.waiting.items()))
            if request.permits > held.capacity - held.taken:
                return
            self._budget.changed(*place, request_key(holder))
            del held.waiting[holder]
            request.token = index
            held.hold(holder, request)
            self._lease(place, holder, request)

    def _lease(self, place: Place, holder: Holder, request: _AcquireRequest) -> None:
        if request.lease > 0:
            self._leases.pop((request.ends_at, *place, holder), None)
            request.ends_at = self._time + request.lease
            self._leases[request.ends_at, *place, holder] = None


def request_key(holder: Holder) -> bytes:
    """Return the key under which a request's changes are reported, so that a release wakes one waiter."""
    return b"%d/%d" % holder


def _rejection(command: AcquirePermits, session: int) -> CommandFailure | None:
    if session == 0:
        return CommandFailure(Code.NO_SESSION)
    if command.kind not in GRANTED:
        return CommandFailure(Code.MALFORMED)
    if not 1 <= command.capacity <= PERMITS_MAX:
        return CommandFailure(Code.RANGE, PERMITS_MAX)
    if not 1 <= command.permits <= command.capacity:
        return CommandFailure(Code.RANGE, command.capacity)
    if command.lease != 0 and not LEASE_MIN <= command.lease <= LEASE_MAX:
        return CommandFailure(Code.RANGE, int(LEASE_MAX))
    if len(command.value) > VALUE_BYTES_MAX:
        return CommandFailure(Code.TOO_LARGE, VALUE_BYTES_MAX)
    return None


def _size(name: bytes, value: bytes) -> int:
    return len(name) + len(value)


def _saved(requests: dict[Holder, _AcquireRequest]) -> list[Saved]:
    return [
        (
            *holder,
            request.permits,
            request.lease,
            request.value,
            request.token,
            0.0 if request.ends_at == math.inf else request.ends_at,
        )
        for holder, request in requests.items()
    ]
