"""The operations of entities. A caller takes an entity's lock, runs the method itself, and stores the state.

The lock ends with its lease, or when its worker is found dead. A token keeps out a holder that has lost it.
"""

from __future__ import annotations

from typing import ClassVar, Final

import msgspec

from cache.database.jobs.errors import TurnLostError
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit, add_receipt, find_receipt
from cache.database.jobs.tables import Tables, encode
from cache.errors import KeyConflictError

PLACE_LEASE: Final = 1.0
"""Seconds for which a caller keeps its place in the line of a lock without another request."""

_LINES: Final = msgspec.msgpack.Decoder(dict[str, float])


class TurnGranted(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The lock of an entity, and its state if it has one."""

    token: int
    state: bytes | None


class Repeated(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The result of an earlier call with the same receipt."""

    result: bytes


class BeginTurn(Operation[TurnGranted | Repeated | None], frozen=True):
    """Take the lock of an entity, or else a place in its line. A process makes one request at a time."""

    wakes: ClassVar[bool] = False
    writes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    entity: str
    caller: str
    lease: float
    receipt: str
    digest: str

    def apply(self, tables: Tables) -> TurnGranted | Repeated | None:
        """See `Operation.apply`."""
        if (result := find_receipt(tables, self.receipt, self.digest)) is not None:
            return Repeated(result)
        now = tables.now
        holder, token, until, line = _lock_of(tables, self.entity)
        is_held = holder != "" and until > now
        if (holder if is_held else next(iter(line), self.caller)) != self.caller:
            if line.get(self.caller, 0.0) < now + PLACE_LEASE / 2:
                line[self.caller] = now + PLACE_LEASE
                _put_lock(tables, self.entity, holder, token, until, line)
            return None
        line.pop(self.caller, None)
        found = tables.read("SELECT token, state FROM jobs_entities WHERE name = ?", (self.entity,))
        stored, state = found[0] if found else (0, None)
        token = tables.next_token(max(token, stored))
        _put_lock(tables, self.entity, self.caller, token, now + self.lease, line)
        return TurnGranted(token, state)

    def reveals(self, result: TurnGranted | Repeated | None) -> bool:
        """See `Operation.reveals`."""
        return isinstance(result, Repeated)


class EndTurn(Operation[bytes], frozen=True):
    """Store the state, the result and the runs of a turn, all or none, and free its lock."""

    adds_work: ClassVar[bool] = True

    entity: str
    token: int
    receipt: str
    digest: str
    keep: float
    result: bytes
    state: bytes | None
    """None if it has not changed, and empty to delete the entity."""
    submits: list[Submit]

    def apply(self, tables: Tables) -> bytes:
        """See `Operation.apply`."""
        if (result := find_receipt(tables, self.receipt, self.digest)) is not None:
            return result
        holder, token, _, _ = _lock_of(tables, self.entity)
        if not holder or token != self.token:
            raise TurnLostError(
                f"the turn of {self.entity} took so long that another one has begun"
            )
        calls: dict[str, tuple[str, bytes]] = {}
        for submit in self.submits:
            submit.check(tables)
            if calls.setdefault(submit.id, call := (submit.task, submit.arguments)) != call:
                raise KeyConflictError(f"one turn gave the key of {submit.id!r} to different calls")
        for submit in self.submits:  # Their number may exceed `waiting_max`, which was checked.
            msgspec.structs.replace(submit, waiting_max=None).apply(tables)
        if self.state:
            tables.write(
                "INSERT INTO jobs_entities VALUES (?, ?, ?) ON CONFLICT (name)"
                " DO UPDATE SET token = excluded.token, state = excluded.state",
                (self.entity, self.token, self.state),
            )
        elif self.state is not None:
            tables.write("DELETE FROM jobs_entities WHERE name = ?", (self.entity,))
        add_receipt(tables, self.receipt, self.digest, self.result, self.keep)
        DropTurn(self.entity, self.token).apply(tables)
        return self.result


class DropTurn(Operation[bool], frozen=True):
    """Free a lock without any change; return whether it was still held."""

    needs_flush: ClassVar[bool] = False

    entity: str
    token: int

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        holder, token, _, line = _lock_of(tables, self.entity)
        if not holder or token != self.token:
            return False
        if line:
            _put_lock(tables, self.entity, "", token, 0.0, line)
        else:
            tables.write("DELETE FROM jobs_turns WHERE entity = ?", (self.entity,))
        return True


def _lock_of(tables: Tables, entity: str) -> tuple[str, int, float, dict[str, float]]:
    """Return the holder, its token, the end of its lease, and the callers that wait, in order."""
    found = tables.read(
        "SELECT holder, token, until, line FROM jobs_turns WHERE entity = ?", (entity,)
    )
    if not found:
        return "", 0, 0.0, {}
    holder, token, until, line = found[0]
    return (
        holder,
        token,
        until,
        {one: end for one, end in _LINES.decode(line).items() if end > tables.now},
    )


def _put_lock(
    tables: Tables, entity: str, holder: str, token: int, until: float, line: dict[str, float]
) -> None:
    tables.write(
        "INSERT INTO jobs_turns VALUES (?, ?, ?, ?, ?) ON CONFLICT (entity) DO UPDATE SET"
        " holder = excluded.holder, token = excluded.token, until = excluded.until, line = excluded.line",
        (entity, holder, token, until, encode(line)),
    )
