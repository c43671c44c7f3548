"""Sums up all stored work for the dashboard: tasks, causes of failures, reasons to wait, and schedules."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Final

from cache.database.client import DatabaseClient
from cache.database.config import BACKOFF_MAX
from cache.database.jobs.overview import (
    Fault,
    Figures,
    FindFaults,
    ReadDeaths,
    ReadDue,
    ReadFigures,
    ReadNotDue,
    ReadTicks,
)
from cache.database.jobs.queries import ReadDuties, ReadRuns, RunsPage
from cache.database.jobs.rows import Offer, RunState, ScheduleRecord, Why, lane_of
from cache.database.jobs.statuses import WAITS, RunStatus, statuses_of
from cache.database.schedules import describe_schedules
from cache.ports.http.work.problems import problems_of

Json = dict[str, Any]  # Any: JSON values

RATE_WINDOW: Final = 60.0
"""Seconds over which ended runs are counted. It is below the least `keep_finished`."""

PAST: Final = 86_400.0
"""Seconds after which a failure is past. It takes only `RATE_WINDOW` once its task has succeeded again."""

REASONS: Final[Mapping[str, tuple[str, str | None]]] = {
    **{why: (text, None) for why, text in WAITS.items()},
    Why.RETRY: (WAITS[Why.RETRY], "wait"),
    Why.CODE: (WAITS[Why.CODE], "look"),
    "changed": ("for code that fits", "look"),
    "unfit": ("for a worker that serves its queue, and that on= selects", "look"),
    "idle": ("for a worker to start", "look"),
}
"""Each kind of wait: the end of "The run waits …", and its level unless it is as planned."""

FAULTS_MAX: Final = 5000
"""The latest failed runs, which are grouped by cause. All are counted."""

FAULTS_AT_ONCE: Final = 250
ROWS_MAX: Final = 50
IDS_MAX: Final = 3
ERROR_LENGTH_MAX: Final = 300


async def summarize(client: DatabaseClient) -> Json:
    """Return the status of all work. Each of its fields is the response of one endpoint."""
    head = await client.call(ReadRuns([]))
    figures, lanes = (
        await client.call(ReadFigures(RATE_WINDOW)),
        await client.call(ReadDue(IDS_MAX)),
    )
    living = await living_workers(client, head)
    due, waiting = Counter[str](), dict[str, Json]()
    for count, page in lanes:
        due[page.runs[0].task] += count
        runs = statuses_of(page)
        _add_waiting(waiting, runs, count, kind_of_wait(runs[0], page, living))
    for name, one in figures.items():
        if (rest := max(0, one.counts.get("waiting", 0) - due[name])) or "changed" in one.counts:
            for run in statuses_of(await client.call(ReadNotDue(name, rest))):
                _add_waiting(waiting, [run], 1, _own_wait(run))
    names = {*figures, *(task for offer in head.workers.values() for task in offer.tasks)}
    tasks = [
        _task(name, figures.get(name, Figures()), due[name], living, head.now)
        for name in sorted(names)
    ]
    totals = ("rate", "succeeded", "running", "waiting", "failed")
    duties = await client.call(ReadDuties())
    busy = {worker for one in figures.values() for worker in one.running if worker in living}
    work = {key: sum(row[key] for row in tasks) for key in totals} | {
        "now": head.now,
        "declared": len(names),
        "members": len(busy),
        "workers": len(living),
        "due_since": min((page.runs[0].due or head.now for _, page in lanes), default=None),
    }
    status: Json = {
        "work": work,
        "failed": await _causes(client, head, figures),
        "waiting": _largest(waiting),
        "tasks": tasks,
        "schedules": await _schedules(client, duties.schedules),
        "singletons": [
            {
                "name": name,
                "on": member if member in living else None,
                "since": since,
                "why": error,
                "is_past": head.now - since > 2 * BACKOFF_MAX,
            }
            for name, member, since, error in duties.singletons
        ],
    }
    work["problems"] = problems_of(status, await client.call(ReadDeaths(IDS_MAX)))
    return status


async def living_workers(client: DatabaseClient, page: RunsPage) -> dict[str, Offer]:
    """Return the workers that live. The row of a killed one stays until another notices its death."""
    pulses = await client.database.pulses(page.workers)
    return {name: offer for name, offer in page.workers.items() if name in pulses}


def kind_of_wait(run: RunStatus, page: RunsPage, living: Mapping[str, Offer]) -> str:
    """Return the key in `REASONS` for the first run of a page, which waits."""
    row = page.runs[0]
    if run.state is RunState.WAITING and row.due is not None and row.due <= page.now:
        if not living:
            return "idle"
        if run.why is not Why.CODE and not any(
            offer.takes(lane_of(row.lane)) for offer in living.values()
        ):
            return "unfit"
    return _own_wait(run)


def _own_wait(run: RunStatus) -> str:
    return Why.SLEEP if run.why is Why.DELAY else run.why or "changed"


async def faults_of(client: DatabaseClient) -> AsyncIterator[list[Fault]]:
    """Yield all failed runs in pages, the newest first."""
    before = None
    while page := await client.call(FindFaults(FAULTS_AT_ONCE, before)):
        yield page
        before = page[-1].seq


def is_same_code(workers: Mapping[str, Offer], task: str, code: int | None) -> bool | None:
    """Return whether a worker still has the source with which a task failed; None if that is unknown."""
    codes = [offer.tasks[task].code for offer in workers.values() if task in offer.tasks]
    return code in codes if code and codes else None


def _task(name: str, figures: Figures, due: int, living: Iterable[str], now: float) -> Json:
    counts = Counter(figures.counts)
    running = sum(figures.running.get(worker, 0) for worker in living)
    interrupted = sum(figures.running.values()) - running
    return {
        "name": name,
        "rate": figures.ended / RATE_WINDOW,
        "succeeded": figures.succeeded / RATE_WINDOW,
        "streak": figures.streak if figures.failed_at > now - PAST else 0,
        "p50": figures.p50,
        "p99": figures.p99,
        "running": running,
        "waiting": interrupted + counts["waiting"] + counts["changed"],
        "due": interrupted + due,
        "failed": counts["failed"],
    }


def _add_waiting(rows: dict[str, Json], runs: list[RunStatus], count: int, kind: str) -> None:
    """Count runs that wait for the reason of `runs`, which are the first of them."""
    first = runs[0]
    reason = f"{first.task} {kind} {' '.join(first.signals)}"
    row = rows.get(reason) or {
        "id": reason,
        "task": first.task,
        "count": 0,
        "runs": [],
        "kind": kind,
        "waits": REASONS[kind][0],
        "signal": ", ".join(first.signals) or None,
        "why": _short(first.error or "") if kind in ("changed", "retry") else None,
        "since": first.submitted,
        "next": None,
        "level": REASONS[kind][1],
    }
    rows[reason] = row | {
        "count": row["count"] + count,
        "runs": [*row["runs"], *(run.id for run in runs)][:IDS_MAX],
        "since": min(row["since"], first.submitted),
        "next": min(filter(None, (row["next"], first.until)), default=None),
    }


async def _causes(
    client: DatabaseClient, head: RunsPage, figures: Mapping[str, Figures]
) -> list[Json]:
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
                "other_errors": [],
                "workflow": one.workflow,
                "first": one.ended,
                "last": one.ended,
                "same_code": is_same_code(head.workers, one.task, one.code),
            }
            errors = dict.fromkeys((row["error"], *row["other_errors"], _short(one.error)))
            rows[one.cause] = row | {
                "count": row["count"] + 1,
                "other_errors": list(errors)[1:IDS_MAX],
                "runs": [one.id, *row["runs"]][:IDS_MAX],
                "first": min(row["first"], one.ended),
                "last": max(row["last"], one.ended),
            }
        if (count := count + len(page)) >= FAULTS_MAX:
            break
    for row in rows.values():
        has_recovered = figures.get(row["task"], Figures()).done_at > row["last"]
        row["is_past"] = head.now - row["last"] > (RATE_WINDOW if has_recovered else PAST)
    return _largest(rows)


async def _schedules(client: DatabaseClient, records: list[ScheduleRecord]) -> list[Json]:
    marks = {RunState.DONE: "ok", RunState.FAILED: "failed"}
    ticks = await client.call(ReadTicks([record.run for record in records]))
    return [
        {
            "name": one.name,
            "task": one.task,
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
    """Return the rows that need a look, then those with the most runs, and the past ones last."""

    def rank(row: Json) -> tuple[bool, bool, int]:
        return not row.get("level"), row.get("is_past", False), -row["count"]

    return sorted(rows.values(), key=rank)[:ROWS_MAX]


def _short(error: str) -> str:
    return error if len(error) <= ERROR_LENGTH_MAX else f"{error[: ERROR_LENGTH_MAX - 1]}…"
