"""The operations by which processes state their settings, and read those of the others."""

from __future__ import annotations

import math
from typing import Final

from msgspec.msgpack import decode, encode

from cache.store.addresses import At
from cache.store.operation import Operation
from cache.store.rows import Rows
from cache.store.settings import Statement

AT: Final[At] = ("", b"", 0)
STATEMENTS: Final = "statements"
BACKED: Final = "backed"


class ReadSettings(Operation[tuple[dict[int, list[Statement]], dict[str, float]]], frozen=True):
    """Returns the statements of each live process, and what is noted of each map's database."""

    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[dict[int, list[Statement]], dict[str, float]]:
        stated = {int(holder): value for holder, value in rows.records.items(STATEMENTS, now)}
        return (
            {
                h: decode(value, type=list[Statement])
                for h, value in stated.items()
                if rows.is_alive(h)
            },
            {name.decode(): decode(value) for name, value in rows.records.items(BACKED, now)},
        )


class NoteDatabases(Operation[None], frozen=True):
    """Records which maps write to a database."""

    statements: list[Statement]

    def apply(self, rows: Rows, now: float) -> None:
        for statement in self.statements:
            for name, is_backed in statement.backed.items():
                # The sign says whether the map is backed. A worker of an older deploy cannot undo a change.
                earlier = rows.records.get(BACKED, name.encode(), now)
                if earlier is None or abs(decode(earlier)) <= statement.made_at:
                    said = math.copysign(statement.made_at, 1 if is_backed else -1)
                    rows.records.put(BACKED, name.encode(), encode(said))


class StateSettings(NoteDatabases, frozen=True):
    """Also replaces the statements of the calling process, and removes those of the dead."""

    def apply(self, rows: Rows, now: float) -> None:
        for holder, _ in rows.records.items(STATEMENTS, now):
            if not rows.is_alive(int(holder)):
                rows.records.remove(STATEMENTS, holder)
        rows.records.put(STATEMENTS, b"%d" % rows.caller, encode(self.statements))
        super().apply(rows, now)


class LimitIdleTimes(Operation[None], frozen=True):
    """Applies the `max_idle` of each map to the entries that a shard has already."""

    def apply(self, rows: Rows, now: float) -> None:
        for name in filter(None, rows.totals()):
            if rows.settings.rules(name).max_idle < math.inf:
                rows.limit_idle_time(name, now)
