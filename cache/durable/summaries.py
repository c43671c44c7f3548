"""Sums up all stored work for the dashboard: tasks, causes of failures, reasons to wait, and schedules."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Final

from cache.cluster.monitoring.words import many, span
from cache.durable.client import Client
from cache.durable.data.overview import (
    Fault,
    Figures,
    FindFaults,
    ReadDue,
    ReadFigures,
    ReadNotDue,
    ReadTicks,
)
from cache.durable.data.queries import ReadDuties, ReadRuns
from cache.durable.data.rows import Offer, RunState, ScheduleRecord, Why
from cache.durable.schedules import describe_schedules
from cache.durable.statuses import WAITS, RunStatus, statuses_of

Json = dict[str, Any]  # Any: JSON values

RATE_WINDOW: Final = 60.0
"""Seconds over which ended runs are counted. It is below the least `keep_finished`."""

OVERDUE: Final = 30.0
"""Seconds for which runs may be due, while none runs or ends, before that is a problem."""

FAULTS_MAX: Final = 5000
"""The latest failed runs, which are grouped by cause. All are counted."""

FAULTS_AT_ONCE: Final = 250
ROWS_MAX: Final = 50
IDS_MAX: Final = 3
ERROR_LENGTH_MAX: Final = 300


async def summarize(client: Client) -> Json:
    """Return the response of each endpoint."""
    head = await client.call(ReadRuns([]))
    figures, lanes = (
        await client.call(ReadFigures(RATE_WINDOW)),
        await client.call(ReadDue(IDS_MAX)),
    )
    # The rows of a killed worker stay until another one notices its death.
    living = (await client.database.pulses(head.workers)).keys() & head.workers.keys()
    due, waiting = Counter[str](), dict[str, Json]()
    for count, page in lanes:
        due[page.runs[0].task] += count
        _add_waiting(waiting, statuses_of(page), count)
    for name, one in figures.items():
        if (rest := max(0, one.counts.get("waiting", 0) - due[name])) or "changed" in one.counts:
            for run in statuses_of(await client.call(ReadNotDue(name, rest))):
                _add_waiting(waiting, [run], 1)
    names = {*figures, *(task for offer in head.workers.values() for task in offer.tasks)}
    tasks = [_task(name, figures.get(name, Figures()), due[name], living) for name in sorted(names)]
    totals = {
        key: sum(row[key] for row in tasks) for key in ("rate", "running", "waiting", "failed")
    }
    late = min((page.runs[0].due or head.now for _, page in lanes), default=head.now)
    is_stalled = late < head.now - OVERDUE and not totals["running"] and not totals["rate"]
    problems = []
    if not living:
        problems.append(
            _problem("No worker is running.", "Runs and schedules wait until one starts.")
        )
    elif is_stalled:
        detail = (
            f"{many(due.total(), 'run is', 'runs are')} due, for up to {span(head.now - late)}."
        )
        problems.append(_problem("No worker starts the due runs.", detail))
    duties = await client.call(ReadDuties())
    busy = {worker for one in figures.values() for worker in one.running if worker in living}
    return {
        "work": totals
        | {"now": head.now, "declared": len(names), "members": len(busy), "problems": problems},
        "failed": await _causes(client, head.workers),
        "waiting": _largest(waiting),
        "tasks": tasks,
        "schedules": await _schedules(client, duties.schedules),
        "singletons": [
            {"name": name, "on": member, "since": since, "why": error}
            for name, member, since, error in duties.singletons
        ],
    }


async def faults_of(client: Client) -> AsyncIterator[list[Fault]]:
    """Yield all failed runs in pages, the newest first."""
    before = None
    while page := await client.call(FindFaults(FAULTS_AT_ONCE, before)):
        yield page
        before = page[-1].seq


def is_same_code(workers: Mapping[str, Offer], task: str, code: int | None) -> bool | None:
    """Return whether a worker still has the source with which a task failed; None if that is unknown."""
    codes = [offer.tasks[task].code for offer in workers.values() if task in offer.tasks]
    return code in codes if code and codes else None


def _problem(title: str, detail: str) -> Json:
    return {"level": "act", "title": title, "detail": detail, "todo": "Start a worker."}


def _task(name: str, figures: Figures, due: int, living: Iterable[str]) -> Json:
    counts = Counter(figures.counts)
    running = sum(figures.running.get(worker, 0) for worker in living)
    interrupted = sum(figures.running.values()) - running
    return {
        "name": name,
        "rate": figures.ended / RATE_WINDOW,
        "p50": figures.p50,
        "p99": figures.p99,
        "running": running,
        "waiting": interrupted + counts["waiting"] + counts["changed"],
        "due": interrupted + due,
        "failed": counts["failed"],
    }


def _add_waiting(rows: dict[str, Json], runs: list[RunStatus], count: int) -> None:
    """Count runs that wait for the reason of `runs`, which are the first of them."""
    first = runs[0]
    kind = "sleep" if first.why is Why.DELAY else first.why or "changed"
    reason = f"{first.task} {kind} {' '.join(first.signals)}"
    row = rows.get(reason) or {
        "id": reason,
        "task": first.task,
        "count": 0,
        "runs": [],
        "kind": kind,
        "waits": WAITS[first.why] if first.why else "for code that fits",
        "signal": ", ".join(first.signals) or None,
        "why": _short(first.error or "") if kind in ("changed", "retry") else None,
        "since": first.submitted,
        "next": None,
        "level": "look" if kind in ("changed", "code") else None,
    }
    rows[reason] = row | {
        "count": row["count"] + count,
        "runs": [*row["runs"], *(run.id for run in runs)][:IDS_MAX],
        "since": min(row["since"], first.submitted),
        "next": min(filter(None, (row["next"], first.until)), default=None),
    }


async def _causes(client: Client, workers: Mapping[str, Offer]) -> list[Json]:
    rows, count = dict[str, Json](), 0
    async for page in faults_of(client):
        for one in page:
            row = rows.get(one.cause) or {
                "id": one.cause,
                "task": one.task,
                "count": 0,
                "runs": [],
                "step": one.step,
                "error": _short(one.error),
                "first": one.ended,
                "last": one.ended,
                "same_code": is_same_code(workers, one.task, one.code),
            }
            rows[one.cause] = row | {
                "count": row["count"] + 1,
                "runs": [one.id, *row["runs"]][:IDS_MAX],
                "first": min(row["first"], one.ended),
                "last": max(row["last"], one.ended),
            }
        if (count := count + len(page)) >= FAULTS_MAX:
            break
    return _largest(rows)


async def _schedules(client: Client, records: list[ScheduleRecord]) -> list[Json]:
    marks = {RunState.DONE: "ok", RunState.FAILED: "failed"}
    ticks = await client.call(ReadTicks([record.run for record in records]))
    return [
        {
            "name": one.name,
            "when": f"{one.when} {one.zone}",
            "is_paused": one.is_paused,
            "next": one.next,
            "last": one.last_at
            and {
                "at": one.last_at,
                "state": one.last and one.last.state,
                "took": one.last and one.last.ended and one.last.ended - one.last.submitted,
            },
            "ticks": [marks[state] for state in states if state in marks],
            "missed": one.missed,
            "why": "no worker ran, or the task was still busy" if one.missed else None,
        }
        for one, states in zip(await describe_schedules(client, records), ticks, strict=True)
    ]


def _largest(rows: Mapping[str, Json]) -> list[Json]:
    """Return the rows that need a look, and then those with the most runs."""
    return sorted(rows.values(), key=lambda row: (not row.get("level"), -row["count"]))[:ROWS_MAX]


def _short(error: str) -> str:
    return error if len(error) <= ERROR_LENGTH_MAX else f"{error[: ERROR_LENGTH_MAX - 1]}…"
