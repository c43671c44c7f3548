"""`ClusterBackend`: sends each operation to the owner of its key, and repeats it until it has an outcome.

Members and clients, blocking and async callers all run this code. They differ in their `Connections`, and
in how
they learn the `Routes`. All attempts of a write carry one number, so it takes effect once.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextvars import Context
from functools import partial
from random import Random
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from cache.cluster.client.connections import Connections, Outcome, outcomes_of
from cache.cluster.client.copies import Copies
from cache.cluster.client.near_copies import NearCaches
from cache.cluster.client.outages import CLUSTER, PROMPT, part_of_owner, probe_of
from cache.cluster.client.router import ITEM_BYTES, Router
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.net.messages import WireError, encode_message
from cache.cluster.replication.call_messages import (
    AGAIN,
    MOVED,
    SLOW,
    Attempt,
    Lent,
    Marks,
    Read,
    Routes,
    RunOperations,
    WatchMarks,
    message_bytes,
)
from cache.cluster.replication.operations import decode_result
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    ResultLostError,
    UnavailableError,
)
from cache.features.backend import Wide
from cache.features.breaker import Breaker, Work
from cache.features.drivers import Tasks, sleep
from cache.features.lockstep import hand_over, is_gathering
from cache.runtime.clock import Clock
from cache.store.addresses import (
    SLOT_SHIFT,
    At,
    locate_in_cluster,
    parts_in_cluster,
)
from cache.store.counts import Tally
from cache.store.operation import Operation
from cache.store.policies import Rules
from cache.store.rows import Totals
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

R = TypeVar("R")

PAUSE_MIN: Final = 0.001
PAUSE_MAX: Final = 0.05
"""The bounds of the pause before another attempt. It grows with the time that the call has taken."""

PAUSE_SHARE: Final = 0.0001
"""Seconds that a pause grows for each other call that pauses, so that their attempts leave the loop free."""

MARKS_MAX: Final = 4096
WATCH_SECONDS_MAX: Final = 5.0

_WAITING: Final = object()
_SETTLED: Final = frozenset({bytes, Lent, type(None), type(UNKNOWN)})


class _Call:
    """One operation on its way."""

    __slots__ = ("body", "doubt_since", "error", "number", "operation", "outcome")

    def __init__(self, operation: Operation[Any], number: int) -> None:  # Any: of every result
        self.operation = operation
        self.number = number if operation.writes else 0
        self.doubt_since = 0.0
        """When the first attempt was sent whose outcome is unknown."""
        self.error: CacheError | None = None
        self.outcome: Any = _WAITING
        try:
            self.body = encode_message(operation)
        except CodecError as error:
            self.outcome = error

    def take(self, outcome: Outcome, sent_at: float) -> None:
        """End the call, or keep it for another attempt. The owner's errors are final, except for doubts."""
        if isinstance(outcome, bytes):
            self.outcome = decode_result(self.operation, outcome)
        elif outcome == AGAIN:  # It may have run, and only its result found no room.
            self._doubt(sent_at)
        elif isinstance(outcome, (WireError, CacheError)):
            error = outcome.error() if isinstance(outcome, WireError) else outcome
            if isinstance(error, IndeterminateError) and not isinstance(error, ResultLostError):
                self.error = error
                self._doubt(sent_at)
            elif error is not outcome or not _is_passing(error):
                self.fail(error)
            elif not self.doubt_since:
                self.error = error

    def _doubt(self, sent_at: float) -> None:
        self.doubt_since = self.doubt_since or sent_at or 1e-9

    def fail(self, error: CacheError) -> None:
        if self.doubt_since and self.number and isinstance(error, (RejectedError, ClosedError)):
            error = IndeterminateError(f"an earlier attempt may have been applied; {error}")
        self.outcome = error


class ClusterBackend(ABC):
    """A `Backend` on the members of a cluster."""

    locate = staticmethod(locate_in_cluster)
    parts = staticmethod(parts_in_cluster)

    def __init__(self, config: ClusterConfig, clock: Clock, rng: Random) -> None:
        self.config = config
        self.timeout = config.operation_timeout
        self._patience = self.timeout - min(PAUSE_MAX, self.timeout / 10)
        """The time for a call's attempts. In the rest, it looks for the routes of the next call."""
        self.monotonic = self.now = clock.monotonic
        self.wall = clock.wall
        self.random = rng
        self.tasks = Tasks()
        self.tally = Tally()
        self.copies: Copies | None = None
        """The rows that a process of a member's host remembers. A client has `near` instead."""
        self.near = NearCaches()
        self.subscriptions: dict[bytes, tuple[bytes, str]] = {}
        self.routes: Routes | None = None
        """`_use` changes them."""
        self.is_closed = False
        self.retries = 0
        self._router: Router | None = None
        self._room = message_bytes(config.limits.frame_bytes_max)
        self._marks: dict[At, int] = {}
        self._begin_anew()

    def _begin_anew(self) -> None:
        """Become another caller, as a forked child must."""
        self._caller = self.random.getrandbits(62) + 1
        self._numbering = threading.RLock()
        self._next_number = 1
        self._pausing = 0
        self.breaker = Breaker(self.timeout, self.monotonic, self._start_probes)
        self._open: dict[int, None] = {}
        """The first number of each running batch of writes, ascending."""

    def _use(self, routes: Routes | None) -> None:
        self._router = None if routes is None else Router(routes, self.config.limits.key_bytes_max)
        self.routes = routes

    @abstractmethod
    async def lines(self) -> Connections:
        """Return the connections for this caller's driver, or raise `ClosedError`."""

    @abstractmethod
    async def _find_routes(self, lines: Connections, hint: Address | None, deadline: float) -> None:
        """Update `routes` if there are newer ones. `hint` is a member that may have them.

        Raises:
            CacheError: further attempts are pointless.
        """

    def era(self, at: At) -> object:
        """See `Backend.era`."""
        return None

    @abstractmethod
    def rules(self, name: str) -> Rules:
        """Return the policy of a map."""

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of this process for others."""

    @abstractmethod
    def peek(self, name: str, key: Key) -> bytes | None:
        """Return the value of a key that this process can read from a store, or `UNKNOWN`."""

    @abstractmethod
    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""

    @abstractmethod
    def send(self, operation: Operation[R]) -> None:
        """See `Backend.send`."""

    def totals_here(self, name: str) -> Totals:
        """Return the totals of a map in the store that this process reads, backups included."""
        return Totals()

    def part_of(self, at: At) -> int:
        """Return a key's slot. The keys of a slot share a partition, however many there are."""
        return at[2] >> SLOT_SHIFT

    def check_size(self, size: int) -> None:
        """Raise `CodecError` if a value is over this process's limit. The owner checks its store's."""
        if size > (limit := self.config.limits.value_bytes_max):
            raise CodecError(f"value of {size} bytes is over limits.value_bytes_max={limit}")

    def owner_of(self, at: At) -> Address | None:
        """Return the address of the owner of a key or a narrowed part, or None if there is none."""
        return None if (router := self._router) is None else router.owner_of(at)

    async def pause(self, lines: Connections, hint: Address | None, began_at: float) -> bool:
        """Look for newer routes, and wait a little without them. Return False once the time is up."""
        routes, waited = self.routes, self.monotonic() - began_at
        if waited >= self._patience:
            await self._find_routes(lines, None, began_at + self.timeout)
            return False
        self.retries += 1
        try:
            await self._find_routes(lines, hint, began_at + self._patience)
        except NoQuorumError as error:
            if self.monotonic() - began_at - waited > PROMPT:
                self.breaker.suspect(CLUSTER, error, self._probe_cluster)
            raise
        if self.routes is routes:
            seconds = min(PAUSE_MIN + waited / 8, PAUSE_MAX) + self._pausing * PAUSE_SHARE
            self._pausing += 1
            try:
                await self._wait_for_routes(min(seconds, self._patience - waited + PAUSE_MIN))
            finally:
                self._pausing -= 1
        return self._has_time(began_at)

    def _has_time(self, began_at: float) -> bool:
        return self.monotonic() - began_at < self._patience

    async def _wait_for_routes(self, seconds: float) -> None:
        await sleep(seconds)

    async def ready(self) -> None:
        """Learn the routes, unless this process has them."""
        await self.learn_routes()

    async def learn_routes(self, *, anew: bool = False) -> None:
        """Wait until there are routes. With `anew`, first look for newer ones."""
        if self.routes is None or anew:
            lines, began_at = await self.lines(), self.monotonic()
            if refusal := await self.breaker.refusal(CLUSTER):
                raise refusal
            await self._find_routes(lines, None, began_at + self.timeout)
            while self.routes is None:
                if not await self.pause(lines, None, began_at):
                    raise self.gave_up(None)

    def gave_up(
        self, error: CacheError | None, at: At | None = None, *, writes: bool = True
    ) -> CacheError:
        """Return the error of a call whose time is up. Only one that `writes` can be in doubt."""
        cause = error or "no member serves the key; its replicas may be absent, see `cache members`"
        is_in_doubt = writes and isinstance(error, IndeterminateError)
        kind = OperationTimeoutError if is_in_doubt else UnavailableError
        failure = kind(f"gave up after operation_timeout={self.timeout:g} s: {cause}")
        if not isinstance(error, OverloadedError):
            self.suspect(at, failure)
        return failure

    # -- outages -------------------------------------------------------------------------------

    async def refusal(self, at: At) -> RejectedError | None:
        """Return the error of a call whose owner is known to be out."""
        return await self.breaker.refusal(CLUSTER, part_of_owner(self.owner_of(at)))

    def suspect(self, at: At | None, cause: CacheError) -> None:
        """Note that a call has waited in vain, so that the next ones do not."""
        if self._why_cut_off(self.monotonic() - self._patience) is not None:
            self.breaker.suspect(CLUSTER, cause, self._probe_cluster)
        if at is not None and self.routes is not None:
            owner, probe = self.owner_of(at), probe_of(at, self.routes)
            self.breaker.suspect(part_of_owner(owner), cause, partial(self._probe, owner, probe))

    def _why_cut_off(self, since: float) -> CacheError | None:
        """Return None if a member has confirmed the routes since an instant."""
        return UnavailableError("the member has no table yet") if self.routes is None else None

    def _start_probes(self, work: Work) -> None:
        self.tasks.spawn(work(), "cache.probe", Context())

    async def _probe_cluster(self) -> CacheError | None:
        lines, began_at = await self.lines(), self.monotonic()
        try:
            await self._find_routes(lines, None, began_at + self.timeout)
        except NoQuorumError as error:
            return error
        return self._why_cut_off(began_at)

    async def _probe(self, owner: Address | None, probe: Operation[Any]) -> CacheError | None:
        """Wait for an owner as a call does, and so follow a failover or find a relay."""
        call = _Call(probe, 0)
        await self._finish(await self.lines(), [call], self.monotonic(), is_due=True)
        is_out = isinstance(call.outcome, UnavailableError) and self.owner_of(probe.at) == owner
        return call.outcome if is_out else None

    # -- reads ---------------------------------------------------------------------------------

    async def fetch(self, name: str, keys: list[Key], reader: int = 0) -> list[Any]:
        """Return the encoded value of each key, None if it is absent, or `UNKNOWN` if it needs a `Get`.

        A near cache passes its `Read.reader`, and gets a `Lent` for each value and absence.
        """
        # Any: the items of `Values`, without codes.
        if is_gathering(self):
            return [UNKNOWN] * len(keys)
        lines, began_at = await self.lines(), self.monotonic()
        if self.breaker.parts:
            for key in keys:
                if refusal := await self.refusal(self._at(name, key)):
                    raise refusal
        values: list[Any] = [AGAIN] * len(keys)
        copies, router, ticket = self.copies, self._router, None
        if router is not None and (copies is not None or len(keys) == 1):
            targets = router.targets(name, keys)
            if copies is not None and (ticket := copies.begin_read(targets)):
                reader = ticket[2]
            if len(keys) == 1 and targets[0] is not None:
                values[0] = await lines.read(targets[0], reader, self._patience)
        if not values or type(values[0]) not in _SETTLED:
            values = await self._fetch(lines, name, keys, reader, values, began_at)
        if copies is not None and ticket is not None:
            copies.end_read(ticket, name, keys, values)
        return values

    async def _fetch(
        self,
        lines: Connections,
        name: str,
        keys: list[Key],
        reader: int,
        values: list[Any],
        began_at: float,
    ) -> list[Any]:
        """Replace codes and errors in `values`, which are the outcomes of the last attempt for each key."""
        # Any: an `Outcome`, and in the end a result.
        hint, has_progress = None, True
        left: Sequence[int] = range(len(keys))
        outcomes = dict.fromkeys(values[:1])
        while True:
            if errors := [one for one in outcomes if isinstance(one, CacheError)]:
                if final := [one for one in errors if not _is_passing(one)]:
                    raise final[0]
            if SLOW in outcomes:
                left = [index for index in left if values[index] != SLOW]
                values = [UNKNOWN if type(one) is int and one == SLOW else one for one in values]
            if not left:
                return values
            if errors or MOVED in outcomes or not has_progress:
                if not await self.pause(lines, hint, began_at):
                    at = self._at(name, keys[left[0]])
                    raise self.gave_up(errors[0] if errors else None, at, writes=False)
            reads, hint = self._reads(name, keys, reader, left), None
            requests = [(address, read) for address, (read, _) in reads.items()]
            replies = await lines.exchange(requests, began_at + self._patience - self.monotonic())
            for (address, (_, indexes)), reply in zip(reads.items(), replies, strict=True):
                found = outcomes_of(reply, len(indexes))
                hint = address if int in map(type, found) and MOVED in found else hint
                for index, value in zip(indexes, found, strict=True):
                    values[index] = value
            if _SETTLED.issuperset(map(type, values)):
                return values
            count, left = len(left), [one for one in left if type(values[one]) not in _SETTLED]
            outcomes = dict.fromkeys(values[one] for one in left)
            is_full = bool(reads) and AGAIN in outcomes
            has_progress = len(left) < count or (is_full and self._has_time(began_at))

    def _at(self, name: str, key: Key) -> At:
        return self.locate(name, encode_key(key))

    def _reads(
        self, name: str, keys: list[Key], reader: int, indexes: Sequence[int]
    ) -> dict[Address, tuple[Read, list[int]]]:
        """Return the next request to each owner, with the indexes of its keys."""
        reads: dict[Address, tuple[Read, list[int]]] = {}
        if (router := self._router) is None:
            return reads
        room = self._room
        targets = router.targets(name, [keys[index] for index in indexes])
        for index, target in zip(indexes, targets, strict=True):
            if target is not None:
                lane, partition, wire_key, size, _ = target
                read, some = reads.get(lane[0]) or reads.setdefault(
                    lane[0], (Read(*lane[1:], [], [], reader), [])
                )
                read.partitions.append(partition)
                read.keys.append(wire_key)
                some.append(index)
                if (room := room - size) < 0:
                    break
        return reads

    # -- operations ----------------------------------------------------------------------------

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation once; see `Backend.run`."""
        if is_gathering(self) and (gathered := await hand_over(operation)):
            outcome = gathered[0]
        elif operation.is_wide or self._router is None or self.breaker.parts:
            (outcome,) = await self.run_all([operation])
        else:
            lines, began_at = await self.lines(), self.monotonic()
            first, low_water = self._take_numbers(1)
            try:
                call, address = _Call(operation, first), self.owner_of(operation.at)
                if address is not None and call.outcome is _WAITING:
                    attempt = call.number, 0.0, call.body
                    call.take(
                        await lines.run(address, self._caller, low_water, attempt, self._patience),
                        began_at,
                    )
                if call.outcome is _WAITING:
                    await self._finish(lines, [call], began_at, is_due=call.error is None)
            finally:
                self._end_numbers(first, (operation,))
            outcome = call.outcome
        if isinstance(outcome, CacheError):
            raise outcome
        return outcome  # type: ignore[no-any-return]

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        """Run operations in any order, and return the result or the error of each."""
        lines, began_at = await self.lines(), self.monotonic()
        first, _ = self._take_numbers(len(operations))
        try:
            calls = [_Call(one, first + index) for index, one in enumerate(operations)]
            for call in calls if self.breaker.parts else ():
                if call.outcome is _WAITING and (refusal := await self.refusal(call.operation.at)):
                    call.outcome = refusal
            await self._finish(lines, calls, began_at, is_due=True)
        finally:
            self._end_numbers(first, operations)
        return [call.outcome for call in calls]

    def _take_numbers(self, count: int) -> tuple[int, int]:
        """Return the first of some new numbers, and the lowest one that is in use."""
        with self._numbering:
            first = self._next_number
            self._next_number, self._open[first] = first + count + 1, None
            return first, next(iter(self._open))

    def _end_numbers(self, first: int, operations: Sequence[Operation[Any]]) -> None:
        with self._numbering:
            self._open.pop(first, None)
        if self.near.latest:
            self.near.note_writes(operations)

    async def _finish(
        self, lines: Connections, calls: list[_Call], began_at: float, *, is_due: bool
    ) -> None:
        """Repeat calls until each has an outcome. The first attempt needs no pause if it `is_due`."""
        hint = None
        while calls := [call for call in calls if call.outcome is _WAITING]:
            try:
                if not is_due and not await self.pause(lines, hint, began_at):
                    for call in calls:
                        one = call.operation
                        call.fail(self.gave_up(call.error, one.at, writes=one.writes))
                    return
            except CacheError as error:
                for call in calls:
                    call.fail(error)
                return
            is_due, hint = await self._attempt(lines, calls, began_at)

    async def _attempt(
        self, lines: Connections, calls: list[_Call], began_at: float
    ) -> tuple[bool, Address | None]:
        """Send a batch to each owner. Return whether the rest is due, and who may have newer routes."""
        batches, now = self._batches(calls), self.monotonic()
        with self._numbering:
            low_water = next(iter(self._open), 0)
        requests = [
            (
                address,
                RunOperations(self._caller, low_water, [_attempt_of(call, now) for call in batch]),
            )
            for address, batch in batches.items()
        ]
        replies = await lines.exchange(requests, began_at + self._patience - now)
        hint, has_progress = None, False
        for (address, batch), reply in zip(batches.items(), replies, strict=True):
            for call, outcome in zip(batch, outcomes_of(reply, len(batch)), strict=True):
                call.take(outcome, now)
                if call.outcome is not _WAITING or (outcome == AGAIN and self._has_time(began_at)):
                    has_progress = True
                elif outcome == MOVED:
                    hint = address
        return has_progress and hint is None, hint

    def _batches(self, calls: list[_Call]) -> dict[Address, list[_Call]]:
        batches: dict[Address, list[_Call]] = {}
        sizes: dict[Address, int] = {}
        for call in calls:
            operation = call.operation
            if operation.is_wide and self._split(operation.at) != [operation.at]:
                call.outcome = NotOwnerError("the partitions of this part have moved")
            elif (address := self.owner_of(operation.at)) is not None:
                size = sizes[address] = sizes.get(address, 0) + ITEM_BYTES + len(call.body)
                if size <= self._room or address not in batches:
                    batches.setdefault(address, []).append(call)
        return batches

    # -- parts ---------------------------------------------------------------------------------

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        """Run operations on parts, split by owner; see `Backend.run_parts`."""
        done: list[tuple[Wide, Any]] = []  # Any: the results
        left, lines, began_at = list(operations), await self.lines(), self.monotonic()
        if refusal := await self.breaker.refusal(CLUSTER):
            raise refusal
        while left:
            if self.routes is None and not await self.pause(lines, None, began_at):
                raise self.gave_up(None)
            if self.routes is None:
                continue
            narrow = [replace(one, at=at) for one in left for at in self._split(one.at)]
            left = []
            for operation, outcome in zip(narrow, await self.run_all(narrow), strict=True):
                if isinstance(outcome, NotOwnerError) and self._has_time(began_at):
                    left.append(operation)
                elif isinstance(outcome, CacheError):
                    raise outcome
                else:
                    done.append((operation, outcome))
        return done

    def _split(self, part: At) -> list[At]:
        return [part] if (router := self._router) is None else router.split(part)

    # -- waits ---------------------------------------------------------------------------------

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return the last known state of addresses. A `wait` with an outdated one returns at once."""
        if self.is_closed:
            raise ClosedError(
                "this cache was closed; enter it again with `async with`, or open a new one"
            )
        return {at: self._marks.get(at, 0) for at in places}

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Wait until an owner reports a signal at one of the addresses."""
        lines, seconds = await self.lines(), min(seconds, WATCH_SECONDS_MAX)
        if seconds <= 0 or self.marks(*marks) != marks:
            await sleep(0)
            return
        owners: dict[Address | None, list[At]] = {}
        for at in marks:
            owners.setdefault(self.owner_of(at), []).append(at)
        watches = [
            (address, WatchMarks([(at[2], marks[at]) for at in places], seconds))
            for address, places in owners.items()
            if address is not None
        ]
        replies = await lines.exchange(watches, seconds + 1, takes_first=True) if watches else []
        if len(self._marks) > MARKS_MAX:
            self._marks = {}
        for (address, _), reply in zip(watches, replies, strict=True):
            if type(reply) is Marks:
                self._marks.update(zip(owners[address], reply.marks, strict=False))
        if not any(type(reply) is Marks for reply in replies):
            await sleep(min(seconds, PAUSE_MAX))


def _attempt_of(call: _Call, now: float) -> Attempt:
    return call.number, call.doubt_since and max(now - call.doubt_since, 1e-9), call.body


def _is_passing(error: CacheError) -> bool:
    """Return whether a request that has failed on its way may succeed later."""
    return isinstance(error, (UnavailableError, OverloadedError, IndeterminateError, ClosedError))
