"""The operation by which a supervisor frees the runs of a process that it has killed for a cause."""

from __future__ import annotations

import msgspec

from cache.database.jobs import transitions
from cache.database.jobs.holding import Fail
from cache.database.jobs.members import Interrupted, RemoveWorker
from cache.database.jobs.operation import Operation
from cache.database.jobs.queries import Query
from cache.database.jobs.rows import ATTEMPTS_KEPT, Attempt, RunRow, StepRecord
from cache.database.jobs.tables import Tables
from cache.database.jobs.values import Failure


class Culprit(msgspec.Struct, frozen=True, array_like=True):
    """An attempt of a run, or of its step at `place`."""

    seq: int
    token: int
    is_cleanup: bool
    pause: float | None
    """Seconds before the next attempt, if there is one."""
    code: int
    place: str = ""
    step: StepRecord | None = None
    """The step as it was before this attempt."""
    started: float = 0.0


class Executing(Query[list[RunRow]], frozen=True):
    """Read the runs that a worker executes."""

    worker: str

    def apply(self, tables: Tables) -> list[RunRow]:
        """See `Operation.apply`."""
        return tables.runs("worker IS NOT NULL AND activity = 1 AND worker = ?", (self.worker,))


class RemoveKilled(Operation[Interrupted], frozen=True):
    """Fail the attempts of the culprits, and remove their worker. Its other runs count no crash."""

    worker: str
    culprits: list[tuple[Culprit, Failure]]
    has_suspects: bool = False
    """Whether the culprit is an unknown one among the runs that it was executing."""

    def apply(self, tables: Tables) -> Interrupted:
        """See `Operation.apply`."""
        failed = []
        for culprit, failure in sorted(self.culprits, key=lambda one: one[0].step is None):
            run = tables.by_seq(culprit.seq)
            if run is None or (run.worker, run.token) != (self.worker, culprit.token):
                continue  # The worker has recorded the end of the attempt itself.
            if culprit.step is not None:
                self._fail_step(tables, run, culprit, failure)
                continue
            Fail(
                run.seq, run.token, failure, culprit.code, culprit.pause, culprit.is_cleanup
            ).apply(tables)
            if culprit.pause is None:
                failed.append(run.id)
        for run in Executing(self.worker).apply(tables) if self.has_suspects else ():
            transitions.change_lane(run, is_suspect=True)
            tables.put(run)
        return Interrupted(RemoveWorker(self.worker).apply(tables).repeated, failed)

    def _fail_step(self, tables: Tables, run: RunRow, culprit: Culprit, failure: Failure) -> None:
        step, place = culprit.step, culprit.place
        assert step is not None
        stored = tables.step(run.seq, place)
        if stored is not None and (stored.has_ended or stored.failures > step.failures):
            return
        attempt = Attempt(culprit.started, tables.now, self.worker, str(failure)[:200])
        step = msgspec.structs.replace(
            step,
            failures=step.failures + 1,
            attempts=(*step.attempts[1 - ATTEMPTS_KEPT :], attempt),
        )
        if culprit.pause is None:
            step.failure = failure
        else:
            step.until = tables.now + culprit.pause
            steps = tables.steps(run.seq)
            repeated = transitions.steps_to_repeat(steps, f"{place}/")
            for inner, record in transitions.reopened(steps, repeated).items():
                tables.put_step(run.seq, inner, record)
        tables.put_step(run.seq, place, step)
        run.details.has_steps = True
        tables.put(run)
