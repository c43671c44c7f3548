"""The operations of a map with a database.

A key has at most one *pending* record, in one of three states:

    claimed   a writer loads the row, because its edit needs the value; other writers wait
    intent    write-through: the write is decided, and the entry changes when the database has it
    queued    write-behind: the entry has changed, and the database has yet to

Whoever works on a record holds it, until its process dies or its lease ends. Then a flusher finishes it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, Generic, Literal, cast

from msgspec import Struct
from msgspec.msgpack import Decoder, encode

from cache.features.entries.operations import Increment, Put, PutIf, Remove
from cache.features.limits import Hit
from cache.features.processors import Swap
from cache.store.addresses import At
from cache.store.operation import Operation, R, Seconds
from cache.store.rows import Entry, Rows
from cache.store.terms import tag_term

PENDING: Final = "pending:"

HOLDER_CHECK: Final = 0.5
"""Seconds between two looks of a flusher at a record that somebody holds."""

LOOK_AHEAD: Final = 32
"""Records that a flusher looks at beyond those that it wants, because others may hold some."""

QUEUED_TTL: Final = 1.0
"""Seconds for which a value from the queue is cached. The database decides the time to live of its rows."""

INTENT_SECONDS: Final = 120.0
"""Seconds after which an intent that the database keeps rejecting is given up. It was never acknowledged."""


KeyEdit = Put | PutIf | Remove | Increment | Hit | Swap
"""Each `Edit` of one key. Members accept these, and a map's database gets their changes."""


class PendingWrite(Struct, array_like=True):
    """A write of one key on its way to the database. A value of None deletes the row."""

    state: Literal["claimed", "intent", "queued"]
    version: int
    value: bytes | None = None
    expiry: float = 0.0
    tags: tuple[str, ...] = ()
    due: float = 0.0
    holder: int = 0
    held_until: float = 0.0
    failures: int = 0


_decode = Decoder(PendingWrite).decode


def _read(rows: Rows, at: At, now: float) -> PendingWrite | None:
    record = rows.records.get(PENDING + at[0], at[1], now)
    return None if record is None else _decode(record)


def write_pending(rows: Rows, at: At, pending: PendingWrite) -> None:
    """Store a key's record."""
    rows.records.put(PENDING + at[0], at[1], encode(pending), due=pending.due)


def _remove(rows: Rows, at: At) -> None:
    rows.records.remove(PENDING + at[0], at[1])
    rows.signal(at)


def _is_held(rows: Rows, pending: PendingWrite, now: float) -> bool:
    return pending.held_until > now and rows.is_alive(pending.holder)


def _hold(rows: Rows, pending: PendingWrite, lease: float, now: float) -> PendingWrite:
    pending.holder, pending.held_until, pending.due = rows.caller, now + lease, now + HOLDER_CHECK
    return pending


def _change(rows: Rows, at: At, pending: PendingWrite, now: float) -> None:
    if pending.value is None:
        rows.remove(at, now)
    else:
        rows.put(at, pending.value, pending.expiry, pending.tags, now)


class _EditDraft:
    """Stands in for `Rows`, and keeps the change that an edit makes."""

    def __init__(self, rows: Rows, now: float, loaded: Entry | None) -> None:
        self.use, self.expiry, self.touch = rows.use, rows.expiry, rows.touch
        self.get = rows.get if loaded is None else lambda *_: loaded
        self._version = rows.new_version(now)
        self.change: PendingWrite | None = None

    def put(self, at: At, value: bytes, expiry: float, tags: Sequence[str], now: float) -> None:
        self.change = PendingWrite("intent", self._version, value, expiry, tuple(tags))

    def remove(self, at: At, now: float) -> Entry | None:
        self.change = PendingWrite("intent", self._version)
        return self.get(at, now)


class Staged(Struct, Generic[R], frozen=True):
    """The outcome of `Stage`."""

    step: Literal["done", "wait", "load", "store"]
    """The caller's next step."""
    result: R | None = None
    pending: PendingWrite | None = None


class Stage(Operation[Staged[Any]], frozen=True):
    """Decides an edit, and applies it as far as the database allows."""

    edit: KeyEdit
    reads: bool
    mode: str | None
    lease: Seconds
    delay: Seconds
    has_room: bool = True
    """Whether the queue may grow."""
    claim: int = 0
    row: Put | None = None
    """The version of the caller's claim, and the row that it has loaded since, if there is one."""

    def others(self) -> Sequence[At]:
        return [self.edit.at, *self.edit.others(), *([] if self.row is None else [self.row.at])]

    def result_type(self) -> object:
        return cast(Any, Staged)[self.edit.result_type()]

    def apply(self, rows: Rows, now: float) -> Staged[Any]:
        at, pending = self.at, _read(rows, self.at, now)
        is_claimed = (
            pending is not None and pending.state == "claimed" and pending.version == self.claim
        )
        if (
            pending is not None
            and pending.state == "claimed"
            and (is_claimed or not _is_held(rows, pending, now))
        ):
            _remove(rows, at)
            pending = None
        if pending is not None and (pending.state != "queued" or self.mode != "behind"):
            return Staged("wait")
        if pending is None and not self.has_room:
            return Staged("wait")
        loaded = None
        if self.reads and not isinstance(self.edit, Put) and rows.get(at, now) is None:
            if pending is not None and pending.value is not None:
                rows.put(at, pending.value, now + QUEUED_TTL, pending.tags, now)
            elif is_claimed and self.row is not None:
                # The cache does not keep it, because an invalidation may have come during its load.
                row, end = self.row, rows.expiry(at[0], self.row.ttl, now)
                terms = encode(list(map(tag_term, row.tags)))
                loaded = Entry(0, at[1], row.value, end, end, self.claim, terms)
            elif pending is None and not is_claimed:
                claim = _hold(rows, PendingWrite("claimed", rows.new_version(now)), self.lease, now)
                write_pending(rows, at, claim)
                return Staged("load", pending=claim)
        draft = _EditDraft(rows, now, loaded)
        result = self.edit.apply(cast(Rows, draft), now)
        if (change := draft.change) is None:
            return Staged("done", result)
        return self._record(rows, change, pending, result, now)

    def _record(
        self,
        rows: Rows,
        change: PendingWrite,
        earlier: PendingWrite | None,
        result: object,
        now: float,
    ) -> Staged[Any]:
        rows.settings.check_size(self.at[0], len(change.value or b""))
        if self.mode is not None and earlier is None:
            rows.require_room(len(change.value or b""))
        if self.mode == "through":
            write_pending(rows, self.at, _hold(rows, change, self.lease, now))
            return Staged("store", result, change)
        _change(rows, self.at, change, now)
        if self.mode == "behind":
            change.state, change.due = "queued", now + self.delay
            if (
                earlier is not None
            ):  # A flusher may be storing the earlier value, and this one must follow.
                change.due = min(change.due, earlier.due)
                change.holder, change.held_until = earlier.holder, earlier.held_until
            write_pending(rows, self.at, change)
        return Staged("done", result)


class StageInMemory(Stage, frozen=True):
    """Stands in for `Stage` in a process that only reads the database. Others may write to it."""

    is_edit = True


class Adopt(Operation[None], frozen=True):
    """Queues a write from a partition that began empty without it, or from the other side of a split."""

    record: bytes

    def apply(self, rows: Rows, now: float) -> None:
        pending, own = _decode(self.record), _read(rows, self.at, now)
        is_later = own is None or (own.state == "queued" and own.version < pending.version)
        if pending.state == "queued" and is_later:
            pending.due, pending.held_until = now, 0.0
            if own is not None:  # A flusher may be storing that one, and this one must follow.
                pending.holder, pending.held_until = own.holder, own.held_until
            rows.remove(self.at, now)
            write_pending(rows, self.at, pending)


class ReadPending(Operation[PendingWrite | None], frozen=True):
    """Returns a key's record."""

    writes = False

    def apply(self, rows: Rows, now: float) -> PendingWrite | None:
        return _read(rows, self.at, now)


class FinishWrite(Operation[None], frozen=True):
    """Ends the work on a write that the database has. The version 0 only lets go of the record."""

    version: int
    frees = True

    def apply(self, rows: Rows, now: float) -> None:
        if (pending := _read(rows, self.at, now)) is None:
            return
        if pending.version == self.version:
            _remove(rows, self.at)
            if pending.state == "intent":
                _change(rows, self.at, pending, now)
        elif pending.holder == rows.caller and (pending.state == "queued" or not self.version):
            pending.held_until = 0.0
            write_pending(rows, self.at, pending)


class Abort(Operation[bool], frozen=True):
    """Withdraws a claim, or an intent that the database has rejected. Returns False if it is too late."""

    version: int
    held_until: float
    frees = True

    def apply(self, rows: Rows, now: float) -> bool:
        pending = _read(rows, self.at, now)
        if pending is None or (pending.version, pending.held_until) != (
            self.version,
            self.held_until,
        ):
            return False
        _remove(rows, self.at)
        return True


class Postpone(Operation[bool], frozen=True):
    """Leaves a write that has failed to a later flush. Returns True if it is given up instead."""

    version: int
    seconds: Seconds
    frees = True

    def apply(self, rows: Rows, now: float) -> bool:
        if (pending := _read(rows, self.at, now)) is None or pending.holder != rows.caller:
            return False
        if pending.state == "intent":
            if pending.version != self.version:
                return False
            rows.remove(self.at, now)  # The database may have either value.
            if now - (pending.version >> 16) / 1000 > INTENT_SECONDS:
                _remove(rows, self.at)
                return True
        if pending.version == self.version:
            pending.due, pending.failures = now + self.seconds, pending.failures + 1
        pending.held_until = 0.0
        write_pending(rows, self.at, pending)
        return False


class CountPending(Operation[tuple[int, bool]], frozen=True):
    """Returns the number of a part's records, and whether one of them is due."""

    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> tuple[int, bool]:
        space = PENDING + self.at[0]
        return rows.records.count(space), bool(rows.records.due(space, now, 1))


class Take(Operation[dict[bytes, PendingWrite]], frozen=True):
    """Holds and returns up to `limit` of a part's writes that nobody holds, by key, the longest due first."""

    limit: int
    lease: Seconds
    retries_early: bool
    """Whether a write that has failed is taken before it is due. Any other write always is."""
    is_wide = True
    frees = True

    def apply(self, rows: Rows, now: float) -> dict[bytes, PendingWrite]:
        taken: dict[bytes, PendingWrite] = {}
        for key, record in rows.records.due(
            PENDING + self.at[0], math.inf, self.limit + LOOK_AHEAD
        ):
            at, pending = (self.at[0], key, self.at[2]), _decode(record)
            if _is_held(rows, pending, now):
                if pending.due <= now:
                    pending.due = now + HOLDER_CHECK
                    write_pending(rows, at, pending)
            elif pending.state == "claimed":
                _remove(rows, at)
            elif len(taken) < self.limit and (
                not pending.failures or pending.due <= now or self.retries_early
            ):
                taken[key] = _hold(rows, pending, self.lease, now)
                write_pending(rows, at, pending)
        return taken
