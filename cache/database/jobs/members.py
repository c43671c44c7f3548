"""The operations by which workers come and go."""

from __future__ import annotations

from typing import Final

import msgspec

from cache.database.jobs import marks, transitions
from cache.database.jobs.declarations import Declaration, declare_tasks
from cache.database.jobs.duties import declare_schedules, retire_undeclared
from cache.database.jobs.holding import give_back
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import add_receipt
from cache.database.jobs.rows import Activity, Offer, RunRow, RunState, ScheduleRecord, lane_of
from cache.database.jobs.schema import FORMAT
from cache.database.jobs.tables import Tables, encode
from cache.database.jobs.values import Failure
from cache.errors import Fatal

DEATH: Final = "\tdeath "
"""Precedes a worker's name in the id of the receipt that has its `Death`."""

DEATH_KEEP: Final = 600.0
RUNS_NAMED: Final = 5

_HELD = "worker IS NOT NULL AND activity IN (0, 1, 2) AND worker = ?"


class Join(Operation[None], frozen=True):
    """Add a worker, with the tasks, schedules and singletons that it declares."""

    worker: str
    offer: Offer
    schedules: list[ScheduleRecord]
    tasks: dict[str, Declaration] = msgspec.field(default_factory=dict)

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        tables.write("UPDATE jobs_numbers SET value = ? WHERE name = 'format'", (FORMAT,))
        _put_worker(tables, self.worker, self.offer)
        declare_tasks(tables, self.tasks)
        for name in self.offer.singletons:
            tables.write(
                "INSERT INTO jobs_singletons VALUES (?, NULL, 0, '', 0, NULL)"
                " ON CONFLICT (name) DO NOTHING",
                (name,),
            )
        declare_schedules(tables, self.schedules)
        retire_undeclared(tables)


class DrainWorker(Operation[None], frozen=True):
    """Announce that a worker claims nothing more."""

    worker: str

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if (offer := tables.workers().get(self.worker)) is not None:
            _put_worker(tables, self.worker, msgspec.structs.replace(offer, is_leaving=True))


def _put_worker(tables: Tables, name: str, offer: Offer) -> None:
    tables.write(
        "INSERT INTO jobs_workers VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET offer = excluded.offer",
        (name, encode(offer)),
    )


class Interrupted(msgspec.Struct, frozen=True, array_like=True):
    """The ids of the runs that a worker was executing when it was removed."""

    repeated: list[str]
    failed: list[str]


class Death(msgspec.Struct, frozen=True, array_like=True):
    """The removal of a worker that had died or frozen."""

    worker: str
    at: float
    repeated: int
    failed: int
    runs: list[str]
    """The ids of the first of these runs."""


class RemoveWorker(Operation[Interrupted], frozen=True):
    """Remove a worker, and free all that it holds. If it has died or frozen, `crashes_max` is not None.

    The end of a worker that was asked to stop is no crash.
    """

    worker: str
    crashes_max: int | None = None
    has_culprit: bool = False
    """Whether one of its runs is the likely cause, as opposed to the loss of its host."""

    def apply(self, tables: Tables) -> Interrupted:
        """See `Operation.apply`."""
        found, offer = Interrupted([], []), tables.workers().get(self.worker)
        limit = None if offer is not None and offer.is_leaving else self.crashes_max
        held = tables.read(f"SELECT seq, activity FROM jobs_runs WHERE {_HELD}", (self.worker,))
        is_alone = sum(activity == Activity.EXECUTES for _, activity in held) == 1
        for seq, _ in held:
            run = tables.by_seq(seq)  # The end of an earlier one may have changed it.
            assert run is not None
            if run.activity != Activity.EXECUTES:
                give_back(tables, run)
            elif limit is None or self._survives(tables, run, limit, is_alone=is_alone):
                give_back(tables, run)
                found.repeated.append(run.id)
            else:
                transitions.end(tables, run, RunState.FAILED)
                found.failed.append(run.id)
        if limit is not None and offer is not None:
            runs = [*found.failed, *found.repeated][:RUNS_NAMED]
            death = Death(self.worker, tables.now, len(found.repeated), len(found.failed), runs)
            add_receipt(tables, DEATH + self.worker, "", encode(death), DEATH_KEEP)
        tables.write("UPDATE jobs_singletons SET worker = NULL WHERE worker = ?", (self.worker,))
        tables.write(
            "DELETE FROM jobs_turns WHERE holder = ? OR until < ?", (self.worker, tables.now - 3600)
        )
        for name, terms in offer.tasks.items() if offer else ():
            if terms.is_handler:
                marks.put(tables, marks.HANDLER + name, repr(tables.now).encode())
        tables.write("DELETE FROM jobs_workers WHERE name = ?", (self.worker,))
        retire_undeclared(tables)
        return found

    def _survives(self, tables: Tables, run: RunRow, limit: int, *, is_alone: bool) -> bool:
        """Count a crash. It fails only a run that was alone, or the only suspect."""
        details = run.details
        details.crashes += 1
        if details.crashes >= limit and (is_alone or lane_of(run.lane).is_suspect):
            text = f"its worker died or froze {details.crashes} times while it ran (crashes_max)"
            details.failure = Failure.of(Fatal(text))
            transitions.note_failed(tables, run, details.failure)
            return False
        transitions.note_failed(tables, run, Failure.of(RuntimeError("its worker died or froze")))
        is_suspect = details.crashes >= limit - 1
        transitions.change_lane(
            run, is_suspect=is_suspect, is_doubted=self.has_culprit and not is_suspect
        )
        return True


class ReconcileWorker(Operation[None], frozen=True):
    """Undo each `Look` whose result its worker did not get. It has only these runs and singletons."""

    worker: str
    runs: frozenset[tuple[int, int]]
    """The `seq` and the token of each."""
    singletons: list[str]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        for run in tables.runs(_HELD, (self.worker,)):
            if (run.seq, run.token) not in self.runs:
                give_back(tables, run)
            elif run.seen:
                run.seen = 0
                tables.put(run)
        for (name,) in tables.read(
            "SELECT name FROM jobs_singletons WHERE worker = ?", (self.worker,)
        ):
            if name not in self.singletons:
                tables.write("UPDATE jobs_singletons SET worker = NULL WHERE name = ?", (name,))
