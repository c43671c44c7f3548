"""The operations by which workers come and go."""

from __future__ import annotations

import msgspec

from cache.durable.data import transitions
from cache.durable.data.duties import declare_schedules, retire_undeclared
from cache.durable.data.holding import give_back
from cache.durable.data.operation import Operation
from cache.durable.data.rows import Activity, Offer, Row, RunState, ScheduleRecord
from cache.durable.data.tables import Tables, encode
from cache.durable.values import Failure
from cache.errors import Fatal

_HELD = "worker IS NOT NULL AND activity IN (0, 1, 2) AND worker = ?"


class Join(Operation[None], frozen=True):
    """Add a worker, with the schedules and singletons that it declares."""

    worker: str
    offer: Offer
    schedules: list[ScheduleRecord]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        _put_worker(tables, self.worker, self.offer)
        for name in self.offer.singletons:
            tables.write(
                "INSERT INTO jobs_singletons VALUES (?, NULL, 0, '', 0, NULL)"
                " ON CONFLICT (name) DO NOTHING",
                (name,),
            )
        declare_schedules(tables, self.schedules)
        retire_undeclared(tables)


class Drain(Operation[None], frozen=True):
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


class Remove(Operation[Interrupted], frozen=True):
    """Remove a worker, and free all that it holds. If it has died, `crashes_max` is not None."""

    worker: str
    crashes_max: int | None = None

    def apply(self, tables: Tables) -> Interrupted:
        """See `Operation.apply`."""
        found = Interrupted([], [])
        for (seq,) in tables.read(f"SELECT seq FROM jobs_runs WHERE {_HELD}", (self.worker,)):
            run = tables.by_seq(seq)  # The end of an earlier one may have changed it.
            assert run is not None
            if run.activity != Activity.EXECUTES:
                give_back(tables, run)
            else:
                (found.repeated if self._may_repeat(tables, run) else found.failed).append(run.id)
        tables.write("UPDATE jobs_singletons SET worker = NULL WHERE worker = ?", (self.worker,))
        tables.write(
            "DELETE FROM jobs_turns WHERE holder = ? OR until < ?", (self.worker, tables.now - 3600)
        )
        tables.write("DELETE FROM jobs_workers WHERE name = ?", (self.worker,))
        retire_undeclared(tables)
        return found

    def _may_repeat(self, tables: Tables, run: Row) -> bool:
        if (limit := self.crashes_max) is not None:
            run.details.crashes += 1
            if run.details.crashes >= limit:
                text = f"its worker died {limit} times while it ran (crashes_max)"
                run.details.failure = Failure.of(Fatal(text))
                transitions.end(tables, run, RunState.FAILED)
                return False
            transitions.change_lane(run, is_suspect=run.details.crashes == limit - 1)
        give_back(tables, run)
        return True


class Reconcile(Operation[None], frozen=True):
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
