"""The operations by which a workflow waits for other runs, whose endings reach it as mail."""

from __future__ import annotations

from cache.database.jobs import transitions
from cache.database.jobs.holding import HolderOperation, Stepping
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import CLEANUP_OFFSET, Retention, RunEnding, RunRow, RunState
from cache.database.jobs.tables import Tables, encode, unknown_run
from cache.database.jobs.values import Failure


class Await(Stepping[bool], frozen=True):
    """Have the endings of runs sent as mail, by name. A `Submit` is the run of a step, and ends with it.

    A repeated step continues its run, which keeps its recorded steps. The result is False if one of
    them is still being cancelled; repeat the operation then.
    """

    targets: dict[str, Submit | str]

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        run, is_complete = self.run(tables), True
        for name, target in self.targets.items():
            if tables.read(
                "SELECT 1 FROM jobs_awaits WHERE run = ? AND name = ?"
                " UNION ALL SELECT 1 FROM jobs_mail WHERE run = ? AND name = ?",
                (self.seq, name, self.seq, name),
            ):
                continue
            found = _begin(tables, target) if isinstance(target, Submit) else _find(tables, target)
            if isinstance(found, RunEnding):
                transitions.post(tables, run, name, encode(found))
            elif found is not None:
                owns = int(isinstance(target, Submit))
                tables.write(
                    "INSERT INTO jobs_awaits VALUES (?, ?, ?, ?)", (run.seq, name, found, owns)
                )
            is_complete &= found is not None
        run.details.has_steps = True
        tables.put(run)
        return is_complete


def _find(tables: Tables, run_id: str) -> int | RunEnding:
    """Return the ending of a run, or else its `seq`, and mark it as awaited."""
    if (run := tables.by_id(run_id)) is None:
        return RunEnding(run_id, "", None, Failure.of(unknown_run(run_id)))
    if run.state.has_ended:
        return transitions.ending_of(tables, run)
    run.details.is_awaited = True
    tables.put(run)
    return run.seq


def _begin(tables: Tables, submit: Submit) -> int | RunEnding | None:
    """Add or continue the run of a step, and act like `_find`. Return None while it cleans up."""
    if (seq := submit.insert(tables)) is not None:
        return seq
    run = tables.known(submit.id)
    if run.state is RunState.CANCELLED:
        if run.kept == Retention.ALWAYS:
            return None
        if _has_cleaned_up(tables, run):  # Its steps are undone, so it begins again.
            transitions.remove(tables, run)
            return submit.insert(tables)
        run.details.is_cancelled = False
    if run.state in (RunState.FAILED, RunState.CANCELLED) and not run.details.is_cancelled:
        transitions.revive(tables, run)
        tables.put(run, submit.arguments)
    return _find(tables, submit.id)


def _has_cleaned_up(tables: Tables, run: RunRow) -> bool:
    return any(max(map(int, place.split("/"))) > CLEANUP_OFFSET for place in tables.steps(run.seq))


class Abandon(HolderOperation[None], frozen=True):
    """Cancel the runs that do the steps below `prefix`."""

    prefix: str

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        transitions.abandon(tables, self.run(tables), self.prefix)
