"""`ClusterBackend`: sends each operation to the owner of its key, and repeats it until it has an outcome.

Members and clients, blocking and async callers all run this code. They differ in their `Lines`, and in how they
learn the `Routes`. All attempts of a write carry one number, so it takes effect once.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from cache.cluster.calls.lines import BUNDLE_BYTES, BUNDLE_ITEMS, Lines
from cache.cluster.calls.messages import (
    AGAIN,
    MOVED,
    Attempt,
    Marks,
    Ran,
    Read,
    Routes,
    Run,
    Values,
    Watch,
)
from cache.cluster.calls.operations import decode_result, encode_operation, error_of
from cache.cluster.calls.parts import Parts, is_narrowed
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.near.copies import NearCaches
from cache.codec import check_key, encode_key
from cache.entries import UNKNOWN
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    ResultLostError,
    UnavailableError,
)
from cache.features.backend import Wide
from cache.features.drivers import Tasks, sleep
from cache.features.lockstep import hand_over, is_gathering
from cache.keys import Key
from cache.store.addresses import (
    SLOT_SHIFT,
    At,
    locate_in_cluster,
    partition_of,
    parts_in_cluster,
)
from cache.store.counts import Tally
from cache.store.member_rows import scope_of
from cache.store.operation import Operation
from cache.store.policies import Rules
from cache.store.rows import Totals

R = TypeVar("R")

PAUSE_MIN: Final = 0.001
PAUSE_MAX: Final = 0.05
"""The bounds of the pause before another attempt. It grows with the time that the call has taken."""

MARKS_MAX: Final = 4096
WATCH_SECONDS_MAX: Final = 5.0

_WAITING: Final = object()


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
            self.body = encode_operation(operation)
        except CodecError as error:
            self.outcome = error

    def fail(self, error: CacheError) -> None:
        is_hidden = (
            self.doubt_since and self.number and isinstance(error, (RejectedError, ClosedError))
        )
        self.outcome = (
            IndeterminateError(f"an earlier attempt may have been applied; {error}")
            if is_hidden
            else error
        )


class ClusterBackend(ABC):
    """A `Backend` on the members of a cluster."""

    locate = staticmethod(locate_in_cluster)
    parts = staticmethod(parts_in_cluster)

    def __init__(self, config: ClusterConfig, monotonic: Callable[[], float], rng: Random) -> None:
        self.config = config
        self.timeout = config.operation_timeout
        self.monotonic = self.now = monotonic
        self.random = rng
        self.tasks = Tasks()
        self.tally = Tally()
        self.near = NearCaches()
        self.subscriptions: dict[bytes, tuple[bytes, str]] = {}
        self.routes: Routes | None = None
        self.is_closed = False
        self.retries = 0
        self._parts: Parts | None = None
        self._marks: dict[At, int] = {}
        self._begin_anew()

    def _begin_anew(self) -> None:
        """Become another caller, as a forked child must."""
        self._caller = self.random.getrandbits(62) + 1
        self._numbering = threading.RLock()
        self._next_number = 1
        self._open: dict[int, None] = {}
        """The first number of each running batch of writes, ascending."""

    @abstractmethod
    async def lines(self) -> Lines:
        """Return the connections for this caller's driver, or raise `ClosedError`."""

    @abstractmethod
    async def _find_routes(self, lines: Lines, hint: Address | None, deadline: float) -> None:
        """Update `routes` if there are newer ones. `hint` is a member that may have them.

        Raises:
            CacheError: further attempts are pointless.
        """

    @abstractmethod
    def rules(self, name: str) -> Rules:
        """Return the policy of a map."""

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
        if (routes := self.routes) is None:
            return None
        count = len(routes.owners)
        return routes.owners[
            min(scope_of(at[1])) % count if is_narrowed(at) else partition_of(at[2], count)
        ]

    async def pause(self, lines: Lines, hint: Address | None, began_at: float) -> bool:
        """Look for newer routes, and wait a little without them. Return False once the time is up."""
        routes, waited = self.routes, self.monotonic() - began_at
        if waited >= self.timeout:
            return False
        self.retries += 1
        await self._find_routes(lines, hint, began_at + self.timeout)
        if self.routes is routes:
            await self._wait_for_routes(min(PAUSE_MIN + waited / 4, PAUSE_MAX))
        return self.monotonic() - began_at < self.timeout

    async def _wait_for_routes(self, seconds: float) -> None:
        await sleep(seconds)

    async def learn_routes(self, *, anew: bool = False) -> None:
        """Wait until there are routes. With `anew`, first look for newer ones."""
        if self.routes is None or anew:
            lines, began_at = await self.lines(), self.monotonic()
            await self._find_routes(lines, None, began_at + self.timeout)
            while self.routes is None:
                if not await self.pause(lines, None, began_at):
                    raise self.gave_up(None)

    def gave_up(self, error: CacheError | None) -> CacheError:
        """Return the error of a call whose time is up."""
        cause = error or "no member serves the key; its replicas may be absent, see `cache members`"
        kind = OperationTimeoutError if isinstance(error, IndeterminateError) else UnavailableError
        return kind(f"gave up after operation_timeout={self.timeout:g} s: {cause}")

    # -- reads ---------------------------------------------------------------------------------

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return the encoded value of each key, None if it is absent, or `UNKNOWN` if it needs a `Get`."""
        if is_gathering(self):
            return [UNKNOWN] * len(keys)
        lines, began_at = await self.lines(), self.monotonic()
        values: list[Any] = [MOVED] * len(keys)  # Any: values and codes
        left, error = list(range(len(keys))), None
        while True:
            reads, hint = self._reads(name, keys, left), None
            seconds = began_at + self.timeout - self.monotonic()
            if len(reads) == 1:
                replies: Sequence[object] = [await lines.call(reads[0][0], reads[0][1], seconds)]
            else:
                replies = await lines.exchange([read[:2] for read in reads], seconds)
            for (address, _, indexes), reply in zip(reads, replies, strict=True):
                if type(reply) is Values:
                    hint = address if MOVED in reply.outcomes else hint
                    for index, value in zip(indexes, reply.outcomes, strict=True):
                        values[index] = value
                elif not _is_passing(error := _as_error(reply)):
                    raise error
            left = [index for index in left if values[index] in (MOVED, AGAIN)]
            if not left:
                return [UNKNOWN if type(value) is int else value for value in values]
            if any(values[index] == MOVED for index in left) or error is not None:
                if not await self.pause(lines, hint, began_at):
                    raise self.gave_up(error)

    def _reads(
        self, name: str, keys: list[Key], indexes: list[int]
    ) -> list[tuple[Address, Read, list[int]]]:
        if (routes := self.routes) is None:
            return []
        owners, count, limit = routes.owners, len(routes.owners), self.config.limits.key_bytes_max
        reads: dict[Address, tuple[Address, Read, list[int]]] = {}
        for index in indexes:
            key = keys[index]
            if len(encoded := encode_key(key)) > limit:
                check_key(encoded, limit)
            partition = (locate_in_cluster(name, encoded)[2] >> SLOT_SHIFT) * count >> 16
            if (address := owners[partition]) is not None:
                if (found := reads.get(address)) is None:
                    found = reads[address] = address, Read(name, count, [], []), []
                found[1].partitions.append(partition)
                found[1].keys.append(key if type(key) is str else (encoded,))
                found[2].append(index)
        return list(reads.values())

    # -- operations ----------------------------------------------------------------------------

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation once; see `Backend.run`."""
        gathered = is_gathering(self) and await hand_over(operation)
        (outcome,) = gathered or await self.run_all([operation])
        if isinstance(outcome, CacheError):
            raise outcome
        return outcome

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        """Run operations in any order, and return the result or the error of each."""
        lines, began_at = await self.lines(), self.monotonic()
        with self._numbering:
            first, self._next_number = self._next_number, self._next_number + len(operations) + 1
            self._open[first] = None
        left = calls = [
            _Call(operation, first + index) for index, operation in enumerate(operations)
        ]
        try:
            while left := [call for call in left if call.outcome is _WAITING]:
                has_progress, hint = await self._attempt(lines, left, began_at)
                if has_progress:
                    continue
                try:
                    if await self.pause(lines, hint, began_at):
                        continue
                    failure = None
                except CacheError as error:
                    failure = error
                for call in left:
                    if call.outcome is _WAITING:
                        call.fail(failure or self.gave_up(call.error))
        finally:
            with self._numbering:
                self._open.pop(first, None)
            if self.near.latest:
                self.near.note_writes(operations)
        return [call.outcome for call in calls]

    async def _attempt(
        self, lines: Lines, calls: list[_Call], began_at: float
    ) -> tuple[bool, Address | None]:
        """Send calls once. Return whether none of them needs a pause, and who may have newer routes."""
        batches, now = self._batches(calls), self.monotonic()
        with self._numbering:
            over = next(iter(self._open))
        requests = [
            (address, Run(self._caller, over, [_attempt_of(call, now) for call in batch]))
            for address, batch in batches
        ]
        seconds = began_at + self.timeout - now
        if len(requests) == 1:
            replies: Sequence[object] = [await lines.call(*requests[0], seconds)]
        else:
            replies = await lines.exchange(requests, seconds)
        settled, hint = 0, None
        for (address, batch), reply in zip(batches, replies, strict=True):
            outcomes = reply.outcomes if type(reply) is Ran else [_as_error(reply)] * len(batch)
            for call, outcome in zip(batch, outcomes, strict=True):
                if type(outcome) is bytes:
                    call.outcome = decode_result(call.operation, outcome)
                elif type(outcome) is int:
                    hint = address if outcome == MOVED else hint
                    settled += outcome == AGAIN
                else:
                    _take_error(
                        call,
                        outcome if isinstance(outcome, CacheError) else error_of(outcome),
                        now,
                        is_final=type(reply) is Ran,
                    )  # type: ignore[arg-type]
        return settled == sum(call.outcome is _WAITING for call in calls), hint

    def _batches(self, calls: list[_Call]) -> list[tuple[Address, list[_Call]]]:
        batches: list[tuple[Address, list[_Call]]] = []
        filling: dict[Address, tuple[list[_Call], int]] = {}
        for call in calls:
            operation = call.operation
            if operation.is_wide and self._split(operation.at) != [operation.at]:
                call.outcome = NotOwnerError("the partitions of this part have moved")
            elif (address := self.owner_of(operation.at)) is not None:
                batch, size = filling.get(address) or ([], 0)
                if not batch or len(batch) == BUNDLE_ITEMS or size + len(call.body) > BUNDLE_BYTES:
                    batch, size = [], 0
                    batches.append((address, batch))
                batch.append(call)
                filling[address] = batch, size + len(call.body)
        return batches

    # -- parts ---------------------------------------------------------------------------------

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        """Run operations on parts, split by owner; see `Backend.run_parts`."""
        done: list[tuple[Wide, Any]] = []  # Any: the results
        left, lines, began_at = list(operations), await self.lines(), self.monotonic()
        while left:
            if self.routes is None and not await self.pause(lines, None, began_at):
                raise self.gave_up(None)
            if self.routes is None:
                continue
            narrow = [replace(one, at=at) for one in left for at in self._split(one.at)]
            left = []
            for operation, outcome in zip(narrow, await self.run_all(narrow), strict=True):
                if (
                    isinstance(outcome, NotOwnerError)
                    and self.monotonic() - began_at < self.timeout
                ):
                    left.append(operation)
                elif isinstance(outcome, CacheError):
                    raise outcome
                else:
                    done.append((operation, outcome))
        return done

    def _split(self, part: At) -> list[At]:
        routes, parts = self.routes, self._parts
        if routes is None:
            return [part]
        if parts is None or parts.routes is not routes:
            parts = self._parts = Parts(routes)
        return parts.split(part)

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
            (address, Watch([(at[2], marks[at]) for at in places], seconds))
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


def _as_error(reply: object) -> CacheError:
    return (
        reply
        if isinstance(reply, CacheError)
        else RemoteProtocolError(f"{type(reply).__name__} is no response to this call")
    )


def _is_passing(error: CacheError) -> bool:
    """Return whether a request that has failed on its way may succeed later."""
    return isinstance(error, (UnavailableError, OverloadedError, IndeterminateError, ClosedError))


def _take_error(call: _Call, error: CacheError, sent_at: float, *, is_final: bool) -> None:
    """Fail a call, or keep it for another attempt. The owner's own errors are final, except for doubts."""
    if isinstance(error, IndeterminateError) and not isinstance(error, ResultLostError):
        call.error, call.doubt_since = error, call.doubt_since or sent_at or 1e-9
    elif is_final or not _is_passing(error):
        call.fail(error)
    elif not call.doubt_since:
        call.error = error
