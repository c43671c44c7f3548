"""`EndLate`: ends the runs whose `expires` or `deadline` has passed, wherever they wait or execute."""

from __future__ import annotations

import math
from typing import Final

from cache.database.jobs import intents, marks, transitions
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import RunState
from cache.database.jobs.tables import Tables
from cache.database.jobs.values import Failure

LATE_MAX: Final = 200
"""Runs that one transaction ends, which keeps it short."""


def next_limit(tables: Tables) -> float:
    """Return the first instant at which `EndLate` has something to do."""
    found = marks.first(tables, marks.LIMIT, 1)
    return marks.instant_of(found[0][0]) if found else math.inf


class EndLate(Operation[list[str]], frozen=True):
    """Cancel some expired runs and fail some overdue runs and intents; return the ids of the latter."""

    def apply(self, tables: Tables) -> list[str]:
        """See `Operation.apply`."""
        failed = []
        for name, value in marks.first(tables, marks.LIMIT, LATE_MAX):
            if (instant := marks.instant_of(name)) > tables.now:
                break
            marks.remove(tables, name, value)
            if (subject := value.decode()).startswith(marks.INTENT):
                intent = subject.removeprefix(marks.INTENT)
                failed += [intent] if intents.give_up(tables, intent) else []
                continue
            if (run := tables.by_id(subject)) is None or run.state.has_ended:
                continue
            details, now = run.details, instant + 1e-6  # The mark has rounded it.
            if not details.starts and details.start_by is not None and details.start_by <= now:
                details.has_expired = True
                transitions.cancel(tables, run)
            elif details.end_by is not None and details.end_by <= now:
                text = f"{run.task} has not ended within deadline={details.extras.deadline:g} s"
                details.failure, details.difference = Failure.of(TimeoutError(text)), ""
                transitions.note_failed(tables, run, details.failure)
                transitions.end(tables, run, RunState.FAILED)
                failed.append(run.id)
        return failed
