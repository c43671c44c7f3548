"""The operations of a load.

A running load is a record beside its key. Every write or removal of the key removes that record, and with it
the right to store the result. An invalidation of tags goes into a log, which a load checks when it ends.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct
from msgspec.msgpack import Decoder, encode
from msgspec.structs import replace

from cache.store.addresses import At
from cache.store.large_values import DRAFT_BYTES
from cache.store.operation import Operation, Seconds
from cache.store.rows import CHANGES_MAX, INVALIDATIONS, LOADS, OUTCOMES, Rows

LEASE: Final = 30.0
"""Seconds for which others wait for a load of a live process. Then one of them loads, too."""

RIGHT_SECONDS: Final = 86_400.0
"""Seconds after which a load's record is removed, because its process may have died."""

RESERVATION_SECONDS: Final = 300.0
"""The lifetime of a record that `ReserveLoad` makes. Nobody removes it after a rollback."""

OUTCOME_SECONDS: Final = 5.0
"""The lifetime of errors and unstored values, which waiting processes fetch."""


class LoadRecord(Struct, frozen=True, array_like=True):
    """The record of a running load."""

    right: int
    """Identifies the right to store. It stays the same when another caller takes over after the lease."""
    attempt: int
    holder: int
    lease_end: float
    tags: tuple[str, ...]
    invalidations: bytes
    """The end of the log of invalidations when the load began."""
    is_awaited: bool = False


class LoadFound(Struct, frozen=True, array_like=True, tag=0):
    """The key has a value."""

    value: bytes


class LoadGranted(Struct, frozen=True, array_like=True, tag=1):
    """The caller loads."""

    right: int


class Running(Struct, frozen=True, array_like=True, tag=2):
    """Another caller loads."""

    attempt: int
    is_here: bool
    lease_left: float


class LoadOutcome(Struct, frozen=True, array_like=True, tag=3):
    """How the awaited load has ended, if it has stored nothing."""

    value: bytes | None
    error: bytes | None


_load = Decoder(LoadRecord).decode
_outcome = Decoder(LoadOutcome).decode
_tags = Decoder(list[str]).decode


class BeginLoad(Operation[LoadFound | LoadGranted | Running | LoadOutcome], frozen=True):
    """Takes the right to load a key, unless it has a value or somebody else has that right."""

    attempt: int
    tags: tuple[str, ...] = ()
    min_ttl: float = 0.0
    unreadable: bytes | None = None
    """A value that counts as absent."""
    awaited: int = 0
    """The attempt for which the caller has waited."""
    replaced: int = 0
    """An attempt for which the caller cannot wait."""

    def apply(self, rows: Rows, now: float) -> LoadFound | LoadGranted | Running | LoadOutcome:
        name, key, _ = self.at
        entry = rows.get(self.at, now)
        if entry is not None and entry.value != self.unreadable and self.min_ttl < float("inf"):
            if entry.expiry - now >= self.min_ttl:
                return LoadFound(entry.value)
        if self.awaited and (
            ended := rows.records.get(OUTCOMES + name, self.awaited.to_bytes(8), now)
        ):
            return _outcome(ended)
        load = _running(rows, self.at, now)
        if load is None or _is_invalidated(rows, name, load, load.tags):
            load = LoadRecord(
                self.attempt, 0, 0, 0.0, self.tags, rows.logs.end(INVALIDATIONS + name)
            )
        elif (
            load.lease_end > now and load.attempt != self.replaced and rows.is_present(load.holder)
        ):
            if not load.is_awaited and load.holder != rows.caller:
                rows.records.put(
                    LOADS + name,
                    key,
                    encode(replace(load, is_awaited=True)),
                    deadline=now + RIGHT_SECONDS,
                )
            return Running(load.attempt, load.holder == rows.caller, load.lease_end - now)
        load = replace(load, attempt=self.attempt, holder=rows.caller, lease_end=now + LEASE)
        rows.records.put(LOADS + name, key, encode(load), deadline=now + RIGHT_SECONDS)
        return LoadGranted(load.right)


class BeginOwnLoad(BeginLoad, frozen=True):
    """Begins a load by a process without the map's database. Its value would hide the row."""

    is_edit = True


class EndLoad(Operation[bool], frozen=True):
    """Stores a loaded value if the load still may. Returns False if a tag may have been invalidated."""

    right: int
    attempt: int
    value: bytes | None = None
    ttl: Seconds | None = None
    tags: tuple[str, ...] = ()
    stores: bool = False
    error: bytes | None = None
    may_be_long = True

    def is_long(self) -> bool:
        return len(self.value or b"") >= DRAFT_BYTES

    def apply(self, rows: Rows, now: float) -> bool:
        name, load = self.at[0], _running(rows, self.at, now)
        rows.signal(self.at)
        if load is None or self.right not in (0, load.right):
            return not self.tags  # Nothing shows any more whether they were invalidated.
        is_current = not _is_invalidated(rows, name, load, self.tags)
        if is_current and self.stores and self.value is not None:
            rows.end_load(self.at)  # It lets `put` do its work in one statement.
            rows.put(self.at, self.value, rows.expiry(name, self.ttl, now), self.tags, now)
        elif load.attempt == self.attempt:
            rows.end_load(self.at)
            if is_current and load.is_awaited and (self.value or self.error):
                outcome = encode(LoadOutcome(self.value, self.error))
                rows.records.put(
                    OUTCOMES + name,
                    self.attempt.to_bytes(8),
                    outcome,
                    deadline=now + OUTCOME_SECONDS,
                )
        return is_current


class ReserveLoad(Operation[int], frozen=True):
    """Returns the key's right to store. A new one has no lease, so nobody waits for it."""

    is_edit = True  # As `BeginOwnLoad`.

    right: int
    tags: tuple[str, ...] = ()

    def apply(self, rows: Rows, now: float) -> int:
        name, key, _ = self.at
        load = _running(rows, self.at, now)
        if load is None or _is_invalidated(rows, name, load, load.tags + self.tags):
            load = LoadRecord(self.right, 0, 0, 0.0, self.tags, rows.logs.end(INVALIDATIONS + name))
            rows.records.put(LOADS + name, key, encode(load), deadline=now + RESERVATION_SECONDS)
        return load.right


class StoreReserved(EndLoad, frozen=True):
    """Ends a load that `ReserveLoad` began. Returns whether its right still held."""

    def apply(self, rows: Rows, now: float) -> bool:
        load = _running(rows, self.at, now)
        return load is not None and load.right == self.right and EndLoad.apply(self, rows, now)


class RevokeLoads(Operation[None], frozen=True):
    """Keeps the running loads of keys with a prefix from storing their values."""

    prefix: bytes
    removes = is_wide = True

    def apply(self, rows: Rows, now: float) -> None:
        rows.end_loads(self.at[0], self.prefix)


def note_invalidation(rows: Rows, name: str, tags: Iterable[str], now: float) -> None:
    """Keep the running loads of a map from storing values with one of `tags`."""
    if rows.records.count(LOADS + name, 1):
        rows.note(INVALIDATIONS + name, encode(list(tags)), now)
    else:
        rows.logs.drop(INVALIDATIONS + name)


def _running(rows: Rows, at: At, now: float) -> LoadRecord | None:
    record = rows.records.get(LOADS + at[0], at[1], now)
    return None if record is None else _load(record)


def _is_invalidated(rows: Rows, name: str, load: LoadRecord, tags: tuple[str, ...]) -> bool:
    after = load.invalidations
    while tags and (messages := rows.logs.read(INVALIDATIONS + name, after, CHANGES_MAX)):
        if any(one.missed != 0 or not set(tags).isdisjoint(_tags(one.value)) for one in messages):
            return True
        after = messages[-1].place
    return False
