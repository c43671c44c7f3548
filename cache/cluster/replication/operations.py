"""Operations that were done, kept with a copy for as long as they may be asked for again. Pure.

A caller whose request was not answered repeats it, to whoever owns the key then. That owner finds the
operation here: its effect stands, at its first place in the order, and is not had a second time.

Callers number their operations and say with each request which ones are over (`Callers`). Those are
forgotten, so what is kept follows from what is under way. When a caller falls silent, its last operations
stay for two generations at most. One generation is longer than any call.

Source: Lee et al., "Implementing Linearizability at Large Scale and Low Latency" (RIFL), SOSP 2015.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from cache.cluster.replication.usage import Usage
from cache.cluster.wire.messages import EntryRecord, OperationRecord

SPAN_BITS: Final = 20
"""A caller is known by its numbers without these last bits: random ones, which no other caller has."""

RECORD_BYTES: Final = 200
"""Memory of a result on top of its key and its bytes, about."""

MESSAGES_MIN: Final = 16
"""Messages from which on it is worthwhile to look for those that are over."""

Numbers = Sequence[tuple[int, Sequence[int]]]
"""Numbers of writes in a row: for each request that some of them came with its first number, and their
places from there, in order."""

LARGE_BYTES: Final = 2 * RECORD_BYTES
"""Memory of a result that is worth dropping."""

DROPPED: Final = b"\x01"
"""Stands for the result of an operation whose caller can no longer be told what it was."""

Kept = bytes | OperationRecord
"""The key of a plain write, or the result of another operation."""


class Callers:
    """Which operations are over, as far as callers have said so; one object for all copies of a member."""

    __slots__ = ("_heard", "over")

    def __init__(self) -> None:
        self.over: dict[int, int] = {}
        """By the first bits of a caller's numbers: those below this one are over."""
        self._heard: dict[int, None] = {}

    def advance(self, over: int) -> None:
        """A caller says that its operations below this number are over. Such messages overtake each other."""
        span = over >> SPAN_BITS
        self._heard[span] = None
        if over > self.over.get(span, 0):
            self.over[span] = over

    def lowest(self, operation: int) -> int:
        """Return the number below which the operations of the same caller are over, 0 if it is not known."""
        return self.over.get(operation >> SPAN_BITS, 0)

    def turn(self) -> None:
        """Begin a generation: callers that were not heard of during the last one are forgotten."""
        self.over = {span: over for span, over in self.over.items() if span in self._heard}
        self._heard = {}


class HasOperations(Protocol):
    """Copy of a partition."""

    operations: Operations


class Unsorted:
    """Plain writes that were just done, message by message; one object for all copies of a member.

    Nearly all are over before anybody looks for one, and are forgotten with their message: the hot path.
    `Operations` have the others put in their place before they answer.

    Args:
        callers: knows what is over.
        copies: by their partitions. Before one is given up, `sort`.
    """

    __slots__ = ("_callers", "_copies", "_due", "_latest", "_messages")

    def __init__(self, callers: Callers, copies: Mapping[int, HasOperations]) -> None:
        self._callers = callers
        self._copies = copies
        self._messages: list[tuple[Numbers, Sequence[int], Sequence[bytes]]] = []
        self._due = MESSAGES_MIN
        self._latest: dict[int, int] = {}
        """By the first bits of a caller's numbers: there is none above this one."""

    def __len__(self) -> int:
        """Return how many messages are kept."""
        return len(self._messages)

    def add(self, numbers: Numbers, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        """Take in writes, as parallel columns that do not change any more; those numbered 0 do not count."""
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
            self._messages = [one for one in self._messages if self._is_under_way(one[0])]
            self._due = MESSAGES_MIN + 2 * len(self._messages)

    def sort_from(self, first: int, count: int = 1) -> None:
        """Do as `sort` if one of these numbers may be here. New ones are higher than all that are."""
        latest, last = self._latest, first + count - 1
        if first <= latest.get(first >> SPAN_BITS, 0) or first <= latest.get(last >> SPAN_BITS, 0):
            self.sort()

    def sort(self) -> None:
        """Put all writes that are not over with the operations of their partitions."""
        if not self._messages:
            return
        messages, self._messages, self._latest = self._messages, [], {}
        lowest, copies = self._callers.lowest, self._copies
        for numbers, partitions, keys in messages:
            if not self._is_under_way(numbers):
                continue
            each = (first + place for first, places in numbers for place in places)
            for number, partition, key in zip(each, partitions, keys, strict=True):
                if number and number >= lowest(number) and partition in copies:
                    copies[partition].operations.recent[number] = key

    def _is_under_way(self, numbers: Numbers) -> bool:
        over = self._callers.over
        for first, places in numbers:  # Not any(): a generator costs more than what it looks at.
            if first and first + places[-1] >= over.get(first >> SPAN_BITS, 0):
                return True
        return False


class Operations:
    """Operations done on one partition that may be asked for again.

    Args:
        usage: where the bytes of results count.
        unsorted: has plain writes that belong here.
    """

    __slots__ = ("_unsorted", "_usage", "before", "recent", "size_bytes", "untold")

    def __init__(self, usage: Usage, unsorted: Unsorted | None = None) -> None:
        self._usage = usage
        self._unsorted = Unsorted(Callers(), {}) if unsorted is None else unsorted
        self.recent: dict[int, Kept] = {}
        """Those of this generation, oldest first. Lone plain writes are added without a call: a hot path."""
        self.before: dict[int, Kept] = {}
        """Those of the generation before."""
        self.untold: dict[int, None] = {}
        """Those that changed nothing, and go to the copies with the next write."""
        self.size_bytes = 0
        """Memory of results, about."""

    def __len__(self) -> int:
        """Return how many are in their place."""
        return len(self.recent) + len(self.before)

    def remember(self, operation: OperationRecord) -> None:
        """Keep an operation and its result."""
        if operation.result is None:
            self.recent[operation.id] = operation.key
            return
        if operation.id not in self.recent:
            self._count(_size(operation))
        self.recent[operation.id] = operation

    def remember_unchanged(self, operation: OperationRecord) -> None:
        """Keep an operation that changed nothing.

        It happened before the next write of its caller, and a retry must not happen after that. So this
        operation goes to the copies together with the next write, see `take_untold`.
        """
        self.remember(operation)
        self.untold[operation.id] = None

    def take_untold(self) -> list[OperationRecord]:
        """Return what the next write has to bring to the copies."""
        untold, self.untold = self.untold, {}
        return [operation for number in untold if (operation := self.get(number)) is not None]

    def forget(self, operation: int) -> None:
        """The operation's effect was undone: a retry is to have it again."""
        self._unsorted.sort_from(operation)
        for generation in (self.recent, self.before):
            kept = generation.pop(operation, None)
            if kept is not None:
                self._count(-_size(kept))

    def get(self, operation: int) -> OperationRecord | None:
        """Return an operation that was done, or None."""
        self._unsorted.sort_from(operation)
        kept = self.recent.get(operation) or self.before.get(operation)
        return None if kept is None else _record(operation, kept)

    def all(self) -> list[OperationRecord]:
        """Return every operation, oldest first."""
        self._unsorted.sort()
        return [_record(*pair) for kept in (self.before, self.recent) for pair in kept.items()]

    def about(self, records: Iterable[EntryRecord]) -> list[OperationRecord]:
        """Return the operations on the keys of these entries, oldest first.

        Those that removed many keys of a map go with each of its entries. They have no key.
        """
        keys = [(record.map, record.key) for record in records]
        if not keys:
            return []
        is_about = _about([*keys, *((map_name, b"") for map_name, _ in keys)])
        return [operation for operation in self.all() if is_about(operation)]

    def forget_over(self, callers: Callers) -> None:
        """Forget the operations whose callers will not ask again."""
        self.recent = _under_way(self.recent, callers)
        self.before = _under_way(self.before, callers)
        self._measure()
        if self.untold:
            self.untold = {number: None for number in self.untold if self.get(number) is not None}

    def drop_results(self) -> None:
        """Give up large results, because entries need the memory. Their operations stay done."""
        for generation in (self.recent, self.before):
            for number, kept in generation.items():
                if _size(kept) > LARGE_BYTES:
                    assert isinstance(kept, OperationRecord), "a plain write has no size"
                    generation[number] = msgspec.structs.replace(kept, result=DROPPED)
        self._measure()

    def turn(self) -> None:
        """Begin a generation: what is older than the last one is forgotten. Before that, all are sorted."""
        self.before, self.recent = self.recent, {}
        self._measure()

    def close(self) -> None:
        """The copy is given up: its results do not count any more."""
        self._count(-self.size_bytes)

    def _measure(self) -> None:
        if self.size_bytes:
            kept = (*self.before.values(), *self.recent.values())
            self._count(sum(map(_size, kept)) - self.size_bytes)

    def _count(self, size: int) -> None:
        self.size_bytes += size
        self._usage.bytes += size
        self._usage.result_bytes += size


def without_keys(
    operations: Iterable[OperationRecord], keys: Iterable[tuple[str, bytes]]
) -> list[OperationRecord]:
    """Return the operations that are not about one of these (map, key)."""
    is_about = _about(keys)
    return [operation for operation in operations if not is_about(operation)]


def _about(keys: Iterable[tuple[str, bytes]]) -> Callable[[OperationRecord], bool]:
    """Return a function that says whether an operation is about one of these (map, key).

    The key of a plain write decides alone. If another map has the same key in the same partition, a write of
    that one counts, too.
    """
    wanted = dict.fromkeys(keys)
    plain = {key: None for _, key in wanted}
    return lambda one: one.key in plain if one.result is None else (one.map, one.key) in wanted


def in_chunks(
    operations: Iterable[OperationRecord], chunk_bytes: int
) -> Iterator[tuple[list[OperationRecord], int]]:
    """Yield the operations in lists that are full when their bytes reach `chunk_bytes`, with those bytes."""
    chunk: list[OperationRecord] = []
    size = 0
    for operation in operations:
        chunk.append(operation)
        size += RECORD_BYTES + len(operation.key) + len(operation.result or b"")
        if size >= chunk_bytes:
            yield chunk, size
            chunk, size = [], 0
    if chunk:
        yield chunk, size


def _under_way(generation: dict[int, Kept], callers: Callers) -> dict[int, Kept]:
    if not generation:
        return generation
    first, last = min(generation), max(generation)
    if first >> SPAN_BITS != last >> SPAN_BITS:
        lowest = callers.lowest
        return {number: kept for number, kept in generation.items() if number >= lowest(number)}
    over = callers.lowest(last)  # Those of one caller: what is most often there.
    if over <= first:
        return generation
    return {} if last < over else {n: kept for n, kept in generation.items() if n >= over}


def _record(operation: int, kept: Kept) -> OperationRecord:
    if isinstance(kept, bytes):
        return OperationRecord(operation, "", kept, None)
    return kept


def _size(kept: Kept) -> int:
    if isinstance(kept, bytes):
        return 0
    return RECORD_BYTES + len(kept.key) + len(kept.result or b"")
