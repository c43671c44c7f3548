"""Finds what an operator should know in the status of all work. Without a problem, the page shows a tick."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any, Final

from cache.cluster.monitoring.words import listed, many, problem, span
from cache.database.jobs.members import Death

Json = dict[str, Any]  # Any: JSON values

OVERDUE: Final = 30.0
"""Seconds for which runs may be due, while none runs or ends, before that is a problem."""

STREAK_MIN: Final = 3
"""Runs of a task that fail without a success in between, before that is more than bad luck."""

REMEDIES: Final = {
    "unfit": ("No worker fits {}.", "Start a worker with that queue, tag or resource."),
    "code": ("No worker knows {}.", "Deploy the task, or cancel its runs."),
    "changed": ("The code of {} has changed.", "Deploy code that fits, or cancel its runs."),
}
"""The title and the remedy for each kind of wait that does not end by itself."""


def problems_of(status: Json, deaths: Sequence[Death]) -> list[Json]:
    """Return the problems in the result of `summarize`, the worst first."""
    return [
        *_stops(status),
        *_failures(status),
        *_restarts(status),
        *_stuck(status),
        *map(_death, deaths),
    ]


def _stops(status: Json) -> Iterator[Json]:
    work, todo = status["work"], "Start a worker."
    waited = work["now"] - (work["due_since"] or work["now"])
    due = sum(task["due"] for task in status["tasks"])
    stuck = sum(row["count"] for row in status["waiting"] if row["kind"] in ("unfit", "code"))
    if not work["workers"]:
        yield problem(
            "act", "No worker is running.", "Runs and schedules wait until one starts.", todo
        )
    elif waited > OVERDUE and due > stuck and not work["running"] and not work["rate"]:
        detail = f"{many(due, 'run is', 'runs are')} due, for up to {span(waited)}."
        yield problem("act", "No worker starts the due runs.", detail, todo)


def _failures(status: Json) -> Iterator[Json]:
    todo, work = "Correct the cause, and retry them.", status["work"]
    schedules = [
        one for one in status["schedules"] if one["next"] and one["ticks"][-1:] == ["failed"]
    ]
    for one in schedules:
        count = len(list(takewhile("failed".__eq__, reversed(one["ticks"]))))
        ticks = "tick has" if count == 1 else f"{count} ticks have"
        title, remedy = (
            f"The schedule {one['name']} fails.",
            "Correct the cause before the next tick.",
        )
        yield problem("look", title, f"Its last {ticks} failed.", remedy)
    tasks = [one for one in status["tasks"] if all(one["name"] != s["task"] for s in schedules)]
    retrying = {row["task"]: row["count"] for row in status["waiting"] if row["kind"] == "retry"}
    # While nothing at all succeeds, a single failure is all the work there is.
    least = STREAK_MIN if work["succeeded"] else 1
    failing = {}
    for task in tasks:
        count = task["streak"] + (0 if task["succeeded"] else retrying.get(task["name"], 0))
        if count >= (least if task["rate"] or task["name"] in retrying else STREAK_MIN):
            failing[task["name"]] = count
    if failing:
        runs = many(sum(failing.values()), "run has", "runs have")
        title = f"Every run of {listed(list(failing))} fails."
        yield problem("look", title, f"{runs} failed, and none has succeeded since.", todo)


def _restarts(status: Json) -> Iterator[Json]:
    for one in status["singletons"]:
        if one["why"] and not one["is_past"]:
            title = f"The singleton {one['name']} has restarted after an error."
            yield problem("look", title, one["why"], "The log of its worker has the traceback.")


def _stuck(status: Json) -> Iterator[Json]:
    for kind, (title, todo) in REMEDIES.items():
        if rows := [row for row in status["waiting"] if row["kind"] == kind]:
            count, tasks = sum(row["count"] for row in rows), listed([row["task"] for row in rows])
            detail = f"{many(count, 'run waits', 'runs wait')} {rows[0]['waits']}."
            yield problem("look", title.format(tasks), detail, todo)


def _death(death: Death) -> Json:
    """Return a problem whose `worker` the page names as it names all workers."""
    if death.failed:
        detail = (
            f"{many(death.failed, 'run has', 'runs have')} failed with it for good (crashes_max)."
        )
    elif death.repeated:
        runs = many(death.repeated, "interrupted run is", "interrupted runs are")
        detail = f"Nothing was lost: {runs} repeated."
    else:
        detail = "Nothing was lost: it executed no run."
    level, todo = "look" if death.failed else "note", "Its log or the system's has the cause."
    return {
        **problem(level, "A worker died or froze.", detail, todo),
        "worker": death.worker,
        "runs": death.runs,
    }
