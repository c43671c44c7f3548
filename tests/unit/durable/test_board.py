"""The data of the page on durable work, from records that are written by hand."""

from __future__ import annotations

import asyncio
import threading
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cache.durable import App
from cache.durable.board import OVERDUE, ROWS_MAX, Board
from cache.durable.records import (
    RunParts,
    RunRecord,
    RunState,
    ShardRecords,
    StepKind,
    StepRecord,
    Why,
)
from cache.durable.reports import Report
from cache.durable.values import Failure
from cache.errors import NoQuorumError

# Any: fields of records, and JSON values, in this whole module.

NOW = 1000.0


def stored(run_id: str, *, submitted: float = NOW, **fields: Any) -> RunParts:
    return RunParts(RunRecord(run_id, "order", 1, 0, None, False, submitted, 0, 0.0, **fields))


async def read(name: str, *runs: RunParts) -> Any:
    async def report() -> Report:
        return Report([ShardRecords({run.record.id: run for run in runs})], NOW)

    no_runs: Any = None
    return await Board(report, no_runs, {}).read(name, {"id": "a"})


async def test_errors_that_differ_only_in_details_have_one_cause() -> None:
    errors = {"a": KeyError("ada"), "b": KeyError("bob"), "c": ValueError("ada")}
    runs = [
        stored(n, state=RunState.FAILED, ended=NOW, failure=Failure.of(e))
        for n, e in errors.items()
    ]

    assert [["a", "b"], ["c"]] == [cause["runs"] for cause in await read("failed", *runs)]


async def test_only_runs_that_cannot_go_on_need_a_look() -> None:
    changed = stored("a", state=RunState.CHANGED, difference="step 2 differs")

    rows = await read("waiting", changed, stored("b", why=Why.CODE), stored("c"))

    assert {"changed": "look", "code": "look", "queue": None} == {
        r["kind"]: r["level"] for r in rows
    }
    assert ["step 2 differs"] == [step["why"] for step in (await read("run", changed))["steps"]]


@pytest.mark.parametrize("why", Why)
async def test_the_list_and_the_timeline_give_the_same_reason(why: Why) -> None:
    run = stored("a", why=why)
    run.record.due = NOW + 1

    (row,), (step,) = await read("waiting", run), (await read("run", run))["steps"]

    assert f"Waits {row['waits']}." == step["why"]


async def test_a_run_that_waits_for_a_selected_worker_says_so() -> None:
    placed = stored("a", why=Why.WORKER)

    assert ["worker"] == [row["kind"] for row in await read("waiting", placed)]
    assert "on= selects" in (await read("run", placed))["steps"][0]["why"]


async def test_overdue_runs_are_a_problem_only_if_nothing_runs() -> None:
    late = stored("a", submitted=NOW - OVERDUE - 1)

    assert ["act"] == [problem["level"] for problem in (await read("work", late))["problems"]]
    assert [] == (await read("work", late, stored("b", state=RunState.RUNNING)))["problems"]
    assert [] == (await read("work", stored("a")))["problems"]


async def test_no_run_counts_as_running_while_no_worker_lives() -> None:
    """The runs of a killed worker are still stored as running. `/metrics` shows the row of their task."""
    report = Report([ShardRecords({"a": stored("a", state=RunState.RUNNING)})], NOW)
    report.is_abandoned = True
    no_runs: Any = None
    board = Board(AsyncMock(return_value=report), no_runs, {})

    summary, (task,) = await board.read("work", {}), await board.read("tasks", {})

    assert (0, 0, 1, 1) == (summary["running"], task["running"], task["waiting"], task["due"])


async def test_no_retry_goes_on_after_a_bulk_retry_has_failed() -> None:
    """`cache dashboard` closes the app as soon as a change returns."""
    failure, retried = Failure.of(KeyError()), []
    runs = {n: stored(n, state=RunState.FAILED, ended=NOW, failure=failure) for n in "ab"}

    async def slow_retry() -> bool:
        retried.append(await asyncio.to_thread(bool, 1))
        return True

    handles = {"a": Mock(retry=AsyncMock(side_effect=NoQuorumError)), "b": Mock(retry=slow_retry)}
    report = AsyncMock(return_value=Report([ShardRecords(runs)], NOW))
    board = Board(report, handles.__getitem__, {})
    (cause,) = await board.read("failed", {})

    with pytest.raises(NoQuorumError):
        await board.change("retry", {"causes": [cause["id"]], "until": NOW})

    assert [True] == retried


async def test_a_long_timeline_keeps_its_open_step() -> None:
    run = stored("a", state=RunState.RUNNING)
    run.steps = {str(n): StepRecord(StepKind.CALL, "step", 0, result=b"") for n in range(1, 61)}
    run.steps["1"].result = None

    shown = await read("run", run)

    assert (ROWS_MAX, 10) == (len(shown["steps"]), shown["left_out"])
    assert ("1", "running") == (shown["steps"][0]["place"], shown["steps"][0]["state"])
    assert await read("run") is None


async def test_runs_are_decoded_and_grouped_beside_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Both take seconds for many runs, and the loop may be that of a member."""
    threads = []

    def noted(method: Any) -> Any:
        def call(*arguments: Any) -> Any:
            threads.append(threading.current_thread())
            return method(*arguments)

        return call

    async with App("local://") as app:
        for name in ("__init__", "runs"):
            monkeypatch.setattr(Report, name, noted(getattr(Report, name)))
        await app._board(app.report).read("work", {})

    assert [False, False] == [thread is threading.current_thread() for thread in threads]


async def test_a_change_during_a_read_makes_its_pages_stale() -> None:
    runs: dict[str, RunParts] = {}

    async def report() -> Report:
        before = Report([ShardRecords(dict(runs))], NOW)
        runs["a"] = stored("a")
        with pytest.raises(ValueError, match="run"):
            await board.change("cancel", {})
        return before

    no_runs: Any = None
    board = Board(report, no_runs, {})

    assert await board.read("run", {"id": "a"}) is None
    assert await board.read("run", {"id": "a"}) is not None


async def test_a_request_after_a_change_does_not_share_an_earlier_read() -> None:
    runs: dict[str, RunParts] = {}
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def report() -> Report:
        before = Report([ShardRecords(dict(runs))], NOW)
        has_begun.set()
        await may_end.wait()
        return before

    no_runs: Any = None
    board = Board(report, no_runs, {})

    async with asyncio.TaskGroup() as group:
        group.create_task(board.read("work", {}))
        await has_begun.wait()
        runs["a"] = stored("a")
        with pytest.raises(ValueError, match="run"):
            await board.change("cancel", {})
        may_end.set()

        assert await board.read("run", {"id": "a"}) is not None


async def test_concurrent_requests_share_a_read_that_fails() -> None:
    """Otherwise each would wait for its own timeout in turn, and the requests of a page would pile up."""
    report = AsyncMock(side_effect=NoQuorumError("most voters are gone"))
    no_runs: Any = None
    board = Board(report, no_runs, {})

    reads = [board.read(name, {}) for name in ("work", "failed", "tasks")]
    errors = await asyncio.gather(*reads, return_exceptions=True)

    assert (1, {NoQuorumError}) == (report.await_count, set(map(type, errors)))


async def test_a_store_that_stalls_once_does_not_freeze_the_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr("cache.cluster.monitoring.shared_read._now", lambda: now)

    async def report() -> Report:
        nonlocal now
        now = max(now, 600.0)
        return Report([], now)

    no_runs: Any = None
    board = Board(report, no_runs, {})
    await board.read("work", {})

    now += 61.0

    assert now == (await board.read("work", {}))["now"]
