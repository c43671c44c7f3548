"""`Poll`: the one operation by which a worker gets its work. It changes nothing if there is none."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import ClassVar, Final

import msgspec

from cache.database.jobs.claims import Choice, Room
from cache.database.jobs.duties import is_held
from cache.database.jobs.errors import FencedError
from cache.database.jobs.limits import next_limit
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import (
    ATTEMPTS_KEPT,
    Activity,
    Mail,
    Offer,
    RunRow,
    RunState,
    ScheduleRecord,
    Why,
)
from cache.database.jobs.tables import COLUMNS, Tables, row_of

TICKS_MAX: Final = 100


class News(msgspec.Struct, frozen=True, array_like=True):
    """The changes of a run that its worker has not made itself."""

    seq: int
    token: int
    number: int
    is_cancelled: bool
    mail: list[Mail]


class Polled(msgspec.Struct, array_like=True):
    """The result of a `Poll`."""

    workers: list[str]
    """The names of all workers."""
    news: list[News]
    runs: list[tuple[RunRow, bytes]] = []
    """The claimed runs, with their arguments."""
    singletons: dict[str, int] = {}
    """The claimed singletons, with their tokens."""
    schedules: list[ScheduleRecord] = []
    """The schedules with a tick to submit."""
    now: float = 0.0
    pause: float = math.inf
    """Seconds after which time alone gives the next look more."""
    has_left_some: bool = False
    has_backlog: bool = False
    has_suspect: bool = False
    has_late: bool = False
    """Whether `EndLate` must come before any claim."""


class Poll(Operation[Polled], frozen=True):
    """Claim the work that a worker has room for, and read the news of its runs. See also `Reconcile`."""

    wakes: ClassVar[bool] = False
    writes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    worker: str
    room: Room | None
    """None if the worker is leaving."""
    silent: frozenset[str]
    """The workers that keep what they have, but get nothing more."""
    is_greedy: bool

    def apply(self, tables: Tables) -> Polled:
        """See `Operation.apply`."""
        if self.worker not in (workers := tables.workers()):
            raise FencedError("the other workers have taken this one for dead")
        found = Polled(list(workers), self._news(tables), now=tables.now)
        if self.room is None:
            return found
        if (limit := next_limit(tables)) <= tables.now:
            found.has_late, found.pause = True, 0.0
            return found
        takers = {
            name: offer
            for name, offer in workers.items()
            if name == self.worker or not (offer.is_leaving or name in self.silent)
        }
        choice = Choice(tables, self.worker, takers, self.room, is_greedy=self.is_greedy)
        found.runs = self._claim(tables, choice.make())
        found.singletons = self._singletons(tables, workers[self.worker])
        tick = self._schedules(tables, workers, found)
        found.pause = min(choice.due, tick, limit) - tables.now
        found.has_left_some, found.has_backlog = choice.has_left_some, choice.has_backlog
        found.has_suspect = choice.has_suspect
        return found

    def _news(self, tables: Tables) -> list[News]:
        news = []
        for run in tables.runs("mail > seen AND worker = ?", (self.worker,)):
            mail = tables.mail(run.seq, run.seen)
            news.append(News(run.seq, run.token, run.mail, run.details.is_cancelled, mail))
            run.seen = run.mail
            tables.put(run)
        return news

    def _claim(self, tables: Tables, chosen: list[int]) -> list[tuple[RunRow, bytes]]:
        if not chosen:
            return []
        marks = ", ".join("?" * len(chosen))
        rows = tables.read(
            f"SELECT {COLUMNS}, payload FROM jobs_runs WHERE seq IN ({marks})", chosen
        )
        found = {values[0]: (row_of(values), values[-1]) for values in rows}
        for run, _ in found.values():
            run.worker, run.token = self.worker, tables.next_token(run.token)
            run.due, run.activity, details = None, Activity.EXECUTES, run.details
            details.member, details.why, details.until, details.signals = (
                self.worker,
                Why.QUEUE,
                None,
                (),
            )
            details.difference = ""
            kept = (*details.starts[:1], *details.starts[1:][2 - ATTEMPTS_KEPT :])
            details.starts = (*kept, (tables.now, self.worker))
            if not details.is_cancelled:
                run.state = RunState.RUNNING
            tables.put(run)
        return [found[seq] for seq in chosen]

    def _singletons(self, tables: Tables, offer: Offer) -> dict[str, int]:
        if not offer.singletons:
            return {}
        free = tables.read("SELECT name, token FROM jobs_singletons WHERE worker IS NULL")
        tokens = {
            name: tables.next_token(token) for name, token in free if name in offer.singletons
        }
        for name, token in tokens.items():
            tables.write(
                "UPDATE jobs_singletons SET worker = ?, token = ? WHERE name = ?",
                (self.worker, token, name),
            )
        return tokens

    def _schedules(self, tables: Tables, workers: Mapping[str, Offer], found: Polled) -> float:
        """Add the due schedules that no earlier tick keeps busy; return the instant of the next tick."""
        first = "SELECT min(due) FROM jobs_schedules WHERE due IS NOT NULL AND due > ?"
        if (due := tables.read(first, (0.0,))[0][0]) is not None and due <= tables.now:
            tasks, is_due = workers[self.worker].tasks, "due IS NOT NULL AND due <= ?"
            latest = f"id IN (SELECT run FROM jobs_schedules WHERE {is_due}) AND ended IS NULL"
            busy = {
                run.id for run in tables.runs(latest, (tables.now,)) if not is_held(run, workers)
            }
            found.schedules = [
                one
                for one in tables.schedules(f"{is_due} ORDER BY due", (tables.now,))
                if one.run not in busy
                and (terms := tasks.get(one.task)) is not None
                and (terms.is_scheduled or one.arguments is not None)
            ][:TICKS_MAX]
            due = tables.read(first, (tables.now,))[0][0]
        return math.inf if due is None else float(due)
