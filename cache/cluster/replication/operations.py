"""Records of completed operations, stored with a replica for as long as a caller may retry them. Pure.

A caller that gets no response retries with the key's current owner. That owner finds the record and does not
run the operation again. The effect keeps its original position in the order of writes.

Callers number their operations (`OperationIds`). Each request says which ones are *over*, meaning that they
will not be retried (`Callers`). Their records are discarded, so memory follows the number of operations in
flight. A caller also reports that to all holders every few seconds, and when it closes. The last records of a
dead caller stay for at most two generations. A generation is longer than any call. A record moves to a new
replica or a dump with its remaining time, because members that are replaced often would otherwise pass it on
without end.

Source: Lee et al., "Implementing Linearizability at Large Scale and Low Latency" (RIFL), SOSP 2015.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from random import Random
from typing import Final, Protocol, TypeVar

import msgspec

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.replication.messages import EntryRecord, OperationRecord
from cache.cluster.replication.usage import Usage
from cache.store.policies import INTENTS, QUEUE

KEPT_SECONDS: Final = 2 * OPERATION_TIMEOUT_MAX
"""Minimum seconds for which the operations of an inactive caller are kept. The caller may retry during the
first half. The second half covers its last request, whose age `InboundConnection.end_if_stale` limits.
"""

SPAN_BITS: Final = 20
"""Low bits of an operation number. The other bits, its span, are random and identify the caller."""

RECORD_BYTES: Final = 200
"""Approximate memory of a record besides its key and its result."""

MESSAGES_MIN: Final = 16
"""Number of stored messages that justifies a search for those whose writes are over."""

Numbers = Sequence[tuple[int, Sequence[int]]]
"""Operation numbers of a sequence of writes: for each request, its first number and the rising offsets."""

LARGE_RESULT_BYTES: Final = RECORD_BYTES
"""Minimum bytes of a result that may be dropped. The key does not count, because the record keeps it."""

DROPPED: Final = b"\x01"
"""Replaces a result that was dropped to free memory, or to fit into a frame. No result may equal it."""

T = TypeVar("T")

Completed = bytes | OperationRecord
"""The key of a plain write, or the result of another operation."""

REPORT_INTERVAL: Final = 2.0
"""Seconds between two reports of a caller to all holders, see `OperationIds.take_report`."""

RECEIVED_BYTES_MAX: Final = 256 * 1024
"""Bytes of large results after which a caller reports that it has them, see `OperationIds.note_received`."""

LOWEST_INTERVAL: Final = 61
"""An unbatched set carries `OperationIds.lowest` only if its id is a multiple of this, because sets leave no
results. The number is prime, so that each set in a short loop of operations gets such an id in turn.
"""


class OperationIds:
    """Issues the operation ids of one process, and tracks the operations in progress.

    All attempts of an operation share its id, so that owners recognise a retry. Requests also carry `lowest`,
    so that owners can discard the results of finished operations.
    """

    __slots__ = (
        "_lowest",
        "_received",
        "_received_bytes",
        "_reported",
        "_token",
        "last",
        "under_way",
    )

    def __init__(self, rng: Random) -> None:
        self.last = rng.getrandbits(62) + 1
        """The most recently issued id."""
        self._lowest = self.last
        self._reported = self.last + 1
        self._token = rng.getrandbits(62) + 1
        self.under_way: dict[int, None] = {}
        """The first id of each operation or batch in progress, in order."""
        self._received: list[tuple[int, int]] = []
        self._received_bytes = 0

    def begin(self, count: int = 1) -> int:
        """Issue `count` consecutive ids and return the first. They are in progress until `end`."""
        first = self.last + 1
        self.last += count
        self.under_way[first] = None
        return first

    def end(self, first: int) -> None:
        """Mark the ids starting at `first` as finished. They must not be retried afterwards."""
        del self.under_way[first]

    def lowest(self) -> int:
        """Return an id below which no operation will be retried.

        The result may lag in proportion to the operations in progress, because updating it has a cost.
        """
        under_way = self.under_way
        if self.last - self._lowest >= 2 * len(under_way):
            self._lowest = next(iter(under_way), self.last)
        return self._lowest

    def take_report(self) -> list[int]:
        """Return the ids below which operations have ended, unless an earlier call has returned them.

        Holders track each span apart, so a span that has ended gets its last id.
        """
        before, self._reported = self._reported, next(iter(self.under_way), self.last + 1)
        if self._reported == before:
            return []
        ended = range(before >> SPAN_BITS, self._reported >> SPAN_BITS)
        return [*(((span + 1) << SPAN_BITS) - 1 for span in ended), self._reported]

    def note_received(self, partition: int, operation: int, size: int) -> list[tuple[int, int]]:
        """Count a large result; return the (partition, id) of each one that is due for a report.

        One pending call keeps `lowest` from rising. The results of all later calls would then fill the
        holders' memory, and displace the result that the pending call needs.
        """
        self._received.append((partition, operation))
        self._received_bytes += size
        if self._received_bytes < RECEIVED_BYTES_MAX:
            return []
        received, self._received, self._received_bytes = self._received, [], 0
        oldest = next(iter(self.under_way), self.last)
        return [one for one in received if one[1] > oldest]

    def token(self) -> bytes:
        """Return a unique token for a lease or a held lock, which outlasts one operation."""
        self._token += 1
        return self._token.to_bytes(8, "big")


class Callers:
    """Tracks which operations their callers have declared over. All replicas of a member share it."""

    __slots__ = ("_active", "finished_below")

    def __init__(self) -> None:
        self.finished_below: dict[int, int] = {}
        """For each span: the number below which all operations are over."""
        self._active: dict[int, None] = {}

    def advance(self, finished_below: int) -> None:
        """Record which of a caller's operations are over. Calls may arrive out of order."""
        span = finished_below >> SPAN_BITS
        self._active[span] = None
        if finished_below > self.finished_below.get(span, 0):
            self.finished_below[span] = finished_below

    def lowest(self, operation: int) -> int:
        """Return the number below which the operations of the same caller are over, 0 if it is not known."""
        return self.finished_below.get(operation >> SPAN_BITS, 0)

    def rotate(self) -> None:
        """Start a generation, and discard the callers that were inactive during the last one."""
        self.finished_below = {
            span: finished_below
            for span, finished_below in self.finished_below.items()
            if span in self._active
        }
        self._active = {}


class HasOperations(Protocol):
    """The part of a replica that `Unsorted` uses."""

    operations: Operations


class Unsorted:
    """Recent plain writes, still grouped by message. All replicas of a member share it.

    Nearly all writes are over before anybody looks for them, and are cheaply discarded with their message.
    `Operations` sorts the others into their partitions before a lookup.

    Args:
        callers: knows which operations are over.
        replicas: the replicas by partition. Call `sort` before removing one.
    """

    __slots__ = ("_callers", "_due", "_latest", "_messages", "_replicas")

    def __init__(self, callers: Callers, replicas: Mapping[int, HasOperations]) -> None:
        self._callers = callers
        self._replicas = replicas
        self._messages: list[tuple[Numbers, Sequence[int], Sequence[bytes]]] = []
        self._due = MESSAGES_MIN
        self._latest: dict[int, int] = {}
        """For each span: an upper bound of the stored numbers."""

    def __len__(self) -> int:
        """Return how many messages are kept."""
        return len(self._messages)

    def add(self, numbers: Numbers, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        """Store writes as parallel columns, which must not change afterwards. Number 0 is ignored."""
        latest = self._latest
        for first, places in numbers:
            last = first + places[-1]
            span = last >> SPAN_BITS
            if last > latest.get(span, 0):
                latest[span] = last
            if first >> SPAN_BITS != span:
                latest[first >> SPAN_BITS] = last
        self._messages.append((numbers, partitions, keys))
        if len(self._messages) >= self._due:
            self.discard_finished()

    def discard_finished(self) -> None:
        """Discard the messages whose writes are all over."""
        self._messages = [one for one in self._messages if self._is_under_way(one[0])]
        self._due = MESSAGES_MIN + 2 * len(self._messages)

    def sort_from(self, first: int, count: int = 1) -> None:
        """Call `sort` if one of `count` numbers from `first` may be stored. New numbers never are."""
        latest, last = self._latest, first + count - 1
        if first <= latest.get(first >> SPAN_BITS, 0) or first <= latest.get(last >> SPAN_BITS, 0):
            self.sort()

    def sort(self) -> None:
        """Move all writes that are not over to the `Operations` of their partitions."""
        if not self._latest:
            return
        messages, self._messages, self._latest = self._messages, [], {}
        lowest, replicas = self._callers.lowest, self._replicas
        for numbers, partitions, keys in messages:
            if not self._is_under_way(numbers):
                continue
            each = (first + place for first, places in numbers for place in places)
            for number, partition, key in zip(each, partitions, keys, strict=True):
                if number and number >= lowest(number) and partition in replicas:
                    replicas[partition].operations.recent[number] = key

    def _is_under_way(self, numbers: Numbers) -> bool:
        finished_below = self._callers.finished_below
        for first, places in numbers:  # Not any(), because a generator costs more than this loop.
            if first and first + places[-1] >= finished_below.get(first >> SPAN_BITS, 0):
                return True
        return False


class Operations:
    """The completed operations of one partition that callers may retry.

    Args:
        usage: counts the memory of results.
        unsorted: holds further plain writes of this partition.
    """

    __slots__ = (
        "_deadlines",
        "_steps",
        "_unsorted",
        "_usage",
        "before",
        "recent",
        "size_bytes",
        "unsent",
    )

    def __init__(self, usage: Usage, unsorted: Unsorted | None = None) -> None:
        self._usage = usage
        self._unsorted = Unsorted(Callers(), {}) if unsorted is None else unsorted
        self._deadlines: dict[int, float] = {}
        """For the operations that came with a `ttl`: the instant after which no retry arrives."""
        self._steps: dict[int, OperationRecord] = {}
        """For each `clear` in steps: the record that a rollback restores."""
        self.recent: dict[int, Completed] = {}
        """Operations of this generation, oldest first. Hot paths add plain writes directly."""
        self.before: dict[int, Completed] = {}
        """Operations of the previous generation."""
        self.unsent: dict[tuple[str, bytes], dict[int, None]] = {}
        """For each (map, key): the operations that changed nothing. The key's next write replicates them."""
        self.size_bytes = 0
        """Approximate memory of the results."""

    def __len__(self) -> int:
        """Return the number of operations, without those still in `Unsorted`."""
        return len(self.recent) + len(self.before)

    def remember(self, operation: OperationRecord) -> None:
        """Record an operation and its result. A step of a `clear` never replaces a later step."""
        if operation.resume_after and (held := self.get(operation.id)) is not None:
            if not held.resume_after or held.resume_after > operation.resume_after:
                return
        if self.unsent and self.is_unsent(operation):  # `discard_unsent` must spare the new record.
            del self.unsent[operation.map, operation.key][operation.id]
        if operation.result is None:
            self.recent[operation.id] = operation.key
            return
        replaced = self.recent.get(operation.id)
        self._count(_size(operation) - (0 if replaced is None else _size(replaced)))
        self.recent[operation.id] = operation

    def keep_for_rollback(self, step: OperationRecord) -> None:
        """Save the record of a step of a `clear`, so that a rollback of the next step restores it."""
        self._steps[step.id] = step

    def inherit(self, operation: OperationRecord, counted_from: float) -> None:
        """Record an operation that another replica has passed on with a `ttl`."""
        assert operation.ttl is not None, "`remember` takes the others"
        self._deadlines[operation.id] = counted_from + operation.ttl
        self.remember(msgspec.structs.replace(operation, ttl=None))

    def remember_unchanged(self, operation: OperationRecord) -> None:
        """Record an operation that changed nothing.

        It ran before its caller's next write of the key, and a retry must not run after that write. The
        record is therefore replicated with the next write of that key, see `take_unsent`. A write of another
        key or map would not do: a new owner that fetches that write from a backup would not get the record.
        """
        self.remember(operation)
        self._mark_unsent(operation)

    def _mark_unsent(self, operation: OperationRecord) -> None:
        self.unsent.setdefault((operation.map, operation.key), {})[operation.id] = None

    def is_unsent(self, operation: OperationRecord) -> bool:
        """Return whether `operation` changed nothing, and no write has replicated its record."""
        return operation.id in self.unsent.get((operation.map, operation.key), ())

    def take_unsent(self, keys: Iterable[tuple[str, bytes]]) -> list[OperationRecord]:
        """Return the unsent records of these (map, key) pairs, and mark them as sent."""
        numbers = [number for key in keys for number in self.unsent.pop(key, ())]
        return [operation for number in numbers if (operation := self.get(number)) is not None]

    def discard_unsent(self) -> None:
        """Discard the records that only this replica has, because another owner may run their operations.

        A record may depend on a write that is rolled back. It could also break the order of a pipeline:

        1. Two operations of a pipeline change nothing here, and the response is lost.
        2. The next owner runs the first one again, with an effect.
        3. The partition returns. The second one's record would place it before the first.
        """
        for operation in self.take_unsent(list(self.unsent)):
            self.discard(operation.id)

    def discard(self, operation: int) -> None:
        """Discard the record of an operation that was rolled back, so that a retry runs it again."""
        self._unsorted.sort_from(operation)
        for generation in (self.recent, self.before):
            kept = generation.pop(operation, None)
            if kept is not None:
                self._count(-_size(kept))
        if (step := self._steps.get(operation)) is not None:
            self.remember(step)

    def get(self, operation: int) -> OperationRecord | None:
        """Return the record of a completed operation, or None."""
        self._unsorted.sort_from(operation)
        kept = self.recent.get(operation) or self.before.get(operation)
        return None if kept is None else _record(operation, kept)

    def without_unsent(self, operations: Iterable[int]) -> list[OperationRecord]:
        """Return the records of these operations, without absent and unsent ones."""
        return [one for one in map(self.get, operations) if one and not self.is_unsent(one)]

    def all(self) -> list[OperationRecord]:
        """Return every operation, oldest first."""
        self._unsorted.sort()
        return [_record(*pair) for kept in (self.before, self.recent) for pair in kept.items()]

    def with_request(self) -> list[OperationRecord]:
        """Return the operations that have an `OperationRecord.request`, oldest first."""
        kept = (*self.before.values(), *self.recent.values())
        return [one for one in kept if isinstance(one, OperationRecord) and one.request]

    def to_pass_on(self, now: float) -> list[OperationRecord]:
        """Return the operations that may still be retried, oldest first, each with its `ttl`.

        Unsent records are left out, because the recipient would keep them when the owner changes.
        """
        latest = now + KEPT_SECONDS
        return [
            msgspec.structs.replace(operation, ttl=ttl)
            for operation in self.all()
            if not self.is_unsent(operation)
            and (ttl := self._deadlines.get(operation.id, latest) - now) > 0
        ]

    def about(self, records: Sequence[EntryRecord]) -> list[OperationRecord]:
        """Return the operations on the keys of these entries, oldest first; see `with_keys`."""
        keys = [key_written_by(record.map, record.key, record.value) for record in records]
        return with_keys(self.all(), keys, (name for name, _ in keys)) if keys else []

    def keys_with_records(self, keys: Iterable[tuple[str, bytes]]) -> list[tuple[str, bytes]]:
        """Return those (map, key) pairs that an operation may concern; see `with_keys`.

        An operation on many keys of a map also changes the hidden entries for the map's store.
        """
        operations = self.all()
        named = {one.key for one in operations}
        names = {one.map for one in operations if not one.key}
        whole_maps = {prefix + name for name in names for prefix in ("", QUEUE, INTENTS)}
        return [(name, key) for name, key in keys if key in named or name in whole_maps]

    def discard_finished(self, callers: Callers) -> None:
        """Discard the operations that their callers will not retry."""
        self.recent = _under_way(self.recent, callers)
        self.before = _under_way(self.before, callers)
        self._measure()
        self._prune_deadlines_and_steps()
        self._prune_unsent()

    def drop_results(self) -> None:
        """Drop large results to free memory. Their operations stay recorded as completed."""
        for generation in (self.recent, self.before):
            for number, kept in generation.items():
                if isinstance(kept, OperationRecord):
                    generation[number] = _without_large_result(kept)
        self._measure()

    def drop_result(self, operation: int) -> None:
        """Drop the large result of one operation, because its caller has it."""
        for generation in (self.recent, self.before):
            if isinstance(kept := generation.get(operation), OperationRecord):
                generation[operation] = emptied = _without_large_result(kept)
                self._count(_size(emptied) - _size(kept))

    def rotate(self) -> None:
        """Start a generation and discard the oldest one. Call `Unsorted.sort` first."""
        self.before, self.recent = self.recent, {}
        self._measure()
        self._prune_deadlines_and_steps()
        self._prune_unsent()

    def close(self) -> None:
        """Stop counting the memory of the results, because the replica is dropped."""
        self._count(-self.size_bytes)

    def _prune_unsent(self) -> None:
        """Remove the discarded operations from `unsent`. `take_unsent` returns only the others."""
        for operation in self.take_unsent(list(self.unsent)):
            self._mark_unsent(operation)

    def _prune_deadlines_and_steps(self) -> None:
        if self._deadlines or self._steps:
            self._deadlines, self._steps = (
                self._without_discarded(self._deadlines),
                self._without_discarded(self._steps),
            )

    def _without_discarded(self, by_id: dict[int, T]) -> dict[int, T]:
        return {id_: one for id_, one in by_id.items() if id_ in self.recent or id_ in self.before}

    def _measure(self) -> None:
        if self.size_bytes:
            kept = (*self.before.values(), *self.recent.values())
            self._count(sum(map(_size, kept)) - self.size_bytes)

    def _count(self, size: int) -> None:
        self.size_bytes += size
        self._usage.bytes += size
        self._usage.result_bytes += size


def key_written_by(map_name: str, key: bytes, value: bytes | None) -> tuple[str, bytes]:
    """Return the (map, key) whose operation records travel with an entry.

    An intent counts as an entry of the key that it will write. The recipient finishes that write, and the
    retry of an earlier operation must not run after it. The removal of an intent has no `value` and does not
    count, because it leaves the key unchanged.
    """
    return (map_name if value is None else map_name.removeprefix(INTENTS)), key


def size_of(operations: Iterable[OperationRecord]) -> int:
    """Return the approximate bytes of these records in a message."""
    return sum(map(_sent_size, operations))


def size_of_entries(entries: Iterable[EntryRecord]) -> int:
    """Return the bytes of the map names, keys and values of these entries."""
    return sum(len(one.map.encode()) + len(one.key) + len(one.value or b"") for one in entries)


def fitted(
    operations: list[OperationRecord], entries: Sequence[EntryRecord], bytes_max: int
) -> list[OperationRecord]:
    """Return the operations, without large results if operations and `entries` exceed `bytes_max`."""
    size = size_of(operations)
    for entry in entries:  # Not `size_of_entries`, because a generator costs more than this loop.
        size += len(entry.map.encode()) + len(entry.key) + len(entry.value or b"")
    return operations if size <= bytes_max else list(map(_without_large_result, operations))


def fitting_count(
    operations: Sequence[OperationRecord], entries: Sequence[EntryRecord], bytes_max: int
) -> int:
    """Return how many of the first operations fit into `bytes_max` with `entries`. The first always does."""
    size = size_of_entries(entries)
    for count, operation in enumerate(operations):
        size += _sent_size(operation)
        if count and size > bytes_max:
            return count
    return len(operations)


def _without_large_result(operation: OperationRecord) -> OperationRecord:
    if operation.result is None or len(operation.result) < LARGE_RESULT_BYTES:
        return operation
    return msgspec.structs.replace(operation, result=DROPPED)


def with_keys(
    operations: Iterable[OperationRecord], keys: Iterable[tuple[str, bytes]], maps: Iterable[str]
) -> list[OperationRecord]:
    """Return the operations that concern one of these (map, key) pairs, or many keys of one of `maps`.

    An operation on many keys has no key of its own, so it accompanies every entry of its map.
    """
    is_about = _about([*keys, *((name, b"") for name in maps)])
    return [operation for operation in operations if is_about(operation)]


def without_keys(
    operations: Iterable[OperationRecord], keys: Iterable[tuple[str, bytes]]
) -> list[OperationRecord]:
    """Return the operations that concern none of these (map, key) pairs."""
    is_about = _about(keys)
    return [operation for operation in operations if not is_about(operation)]


def _about(keys: Iterable[tuple[str, bytes]]) -> Callable[[OperationRecord], bool]:
    """Return a predicate for operations that concern one of these (map, key) pairs.

    A plain write records no map, so it also matches the same key of another map in this partition.
    """
    wanted = dict.fromkeys(keys)
    plain = {key: None for _, key in wanted}
    return lambda one: one.key in plain if one.result is None else (one.map, one.key) in wanted


def in_chunks(
    operations: Iterable[OperationRecord], chunk_bytes: int, *, overhead_bytes: int = RECORD_BYTES
) -> Iterator[tuple[list[OperationRecord], int]]:
    """Yield lists of operations with their sizes. A list is full when it reaches `chunk_bytes`.

    Each record counts with its map, key and result, plus `overhead_bytes`.
    """
    chunk: list[OperationRecord] = []
    size = 0
    for operation in operations:
        chunk.append(operation)
        size += _sent_size(operation, overhead_bytes)
        if size >= chunk_bytes:
            yield chunk, size
            chunk, size = [], 0
    if chunk:
        yield chunk, size


def _under_way(generation: dict[int, Completed], callers: Callers) -> dict[int, Completed]:
    if not generation:
        return generation
    first, last = min(generation), max(generation)
    if first >> SPAN_BITS != last >> SPAN_BITS:
        lowest = callers.lowest
        return {number: kept for number, kept in generation.items() if number >= lowest(number)}
    finished_below = callers.lowest(last)  # The common case: all belong to one caller.
    if finished_below <= first:
        return generation
    return (
        {}
        if last < finished_below
        else {n: kept for n, kept in generation.items() if n >= finished_below}
    )


def _record(operation: int, kept: Completed) -> OperationRecord:
    if isinstance(kept, bytes):
        return OperationRecord(operation, "", kept, None)
    return kept


def _sent_size(one: OperationRecord, overhead_bytes: int = RECORD_BYTES) -> int:
    """Return the approximate bytes of a record in a message. Each record repeats the name of its map."""
    content = len(one.key) + len(one.result or b"") + len(one.request) + len(one.resume_after)
    return overhead_bytes + len(one.map.encode()) + content


def _size(kept: Completed) -> int:
    """Return the approximate memory of a stored result. A plain write has none."""
    if isinstance(kept, bytes):
        return 0
    content = len(kept.key) + len(kept.result or b"") + len(kept.request) + len(kept.resume_after)
    return RECORD_BYTES + content
