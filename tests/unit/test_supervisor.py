"""The timeouts and the leave of a simulated member, in a process that counts as a worker of gunicorn."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from cache.cluster.replication.repair import Repair
from cache.exits import async_members, gunicorn, hypercorn, supervisor, time_limits
from cache.exits.signal_pipes import end_pipe_for_signal
from cache.testing import TestCluster, run_cluster


@pytest.fixture
def heartbeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The heartbeat file of a worker whose graceful timeout is 3 s, and whose migrations never finish."""
    monkeypatch.setattr(Repair, "_bring_up", AsyncMock())
    with (path := tmp_path / "heartbeat").open("wb") as file:
        monkeypatch.setitem(supervisor._masters, os.getpid(), supervisor._Master(file.fileno(), 3))
        yield path


async def add_holder_and_successor(cluster: TestCluster, dump_dir: str | None = None) -> None:
    holder = await cluster.add_member(dump_dir=dump_dir)
    await holder.map("m").set("a", 1)
    await cluster.add_member()


@pytest.mark.parametrize(("has_dumps", "seconds"), [(True, 2), (False, 6)])
def test_only_a_member_that_can_dump_shortens_its_migration(
    heartbeat: Path, seconds: int, *, has_dumps: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_holder_and_successor(cluster, f"{heartbeat}-dumps" if has_dumps else None)

        assert seconds == int((await cluster.remove_member(0))["seconds"])

    run_cluster(scenario, size=0, partition_count=1, leave_timeout=6)


def test_a_migration_renews_a_heartbeat_that_the_worker_has_reset(heartbeat: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_holder_and_successor(cluster)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(2)
        os.utime(heartbeat, (0, 0))
        await leaving

    run_cluster(scenario, size=0, partition_count=1, leave_timeout=6)

    assert heartbeat.stat().st_mtime > 0


class Worker:
    """A worker with `--timeout 30`, whose last heartbeat was at the instant 100."""

    def __init__(self, heartbeat: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._heartbeat, self.now = heartbeat, 100.0
        monkeypatch.setattr(supervisor, "_now", lambda: self.now)
        supervisor._masters[os.getpid()].timeout = 30
        self.notify()

    def notify(self) -> None:
        os.utime(self._heartbeat, (self.now, self.now))

    def is_killed(self) -> bool:
        return self.now - self._heartbeat.stat().st_mtime > 30

    def times_out_by(self, instant: float) -> bool:
        """Check four times a second, as a member does, and assert that the master does not come first."""
        while self.now < instant:
            self.now += 0.25
            if supervisor.poll_timeout():
                return True
            assert not self.is_killed()
        return False


@pytest.fixture
def worker(heartbeat: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    return Worker(heartbeat, monkeypatch)


def test_a_blocked_worker_is_killed_only_after_its_leave(worker: Worker) -> None:
    assert worker.times_out_by(200)
    assert (131, False) == (worker.now, worker.is_killed())

    supervisor.allow_kill()
    supervisor.send_heartbeat(10)
    worker.now += 0.01

    assert worker.is_killed()


@pytest.mark.parametrize("seconds", [28.75, 29, 29.25, 30, 30.75])
def test_a_request_that_ends_in_time_restarts_the_timeout(worker: Worker, seconds: float) -> None:
    assert not worker.times_out_by(100 + seconds)
    worker.notify()

    assert worker.times_out_by(200)
    assert 131 + seconds == worker.now


def test_a_paused_worker_gets_time_for_a_heartbeat(worker: Worker) -> None:
    worker.now = 500

    assert worker.times_out_by(600)
    assert 502.25 == worker.now


def test_a_stop_is_out_of_time_before_the_graceful_timeout(worker: Worker) -> None:
    supervisor.note_stop()
    worker.now = 102
    supervisor.note_stop()
    assert not supervisor.is_stop_out_of_time()

    worker.now = 102.25

    assert supervisor.is_stop_out_of_time()


def test_a_stop_of_uvicorn_counts_after_its_handler_is_gone(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle server ends between two polls, but running tasks can still delay the exit."""
    server = SimpleNamespace(should_exit=False)
    monkeypatch.setattr(gunicorn, "uvicorn_server", lambda: None if server.should_exit else server)
    monkeypatch.setattr(gunicorn._Stop, "connect_pipe", lambda _: None)
    poll_stop = gunicorn._Stop(SimpleNamespace(alive=True)).poll
    assert not poll_stop()

    server.should_exit = True
    assert not poll_stop()
    worker.now += 3

    assert poll_stop()


def test_a_stop_counts_from_the_signal_if_the_application_defers_the_handler(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An application may keep serving until its load balancer has noticed the stop."""
    monkeypatch.setattr(gunicorn, "IS_TAP_SAFE", True)
    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        poll_stop = gunicorn._Stop(SimpleNamespace(alive=True)).poll
        assert not poll_stop()
        signal.raise_signal(signal.SIGTERM)
        assert not poll_stop()
        worker.now += 3

        assert poll_stop()
    finally:
        end_pipe_for_signal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, previous)


def test_a_timeout_of_zero_never_ends(worker: Worker) -> None:
    supervisor._masters[os.getpid()].timeout = 0

    assert not worker.times_out_by(120)


@pytest.mark.parametrize("has_loop", [False, True])
def test_max_requests_count_as_a_stop_only_in_a_worker_with_an_event_loop(
    *, has_loop: bool
) -> None:
    used_up = SimpleNamespace(
        alive=False, nr=2, max_requests=2, **({"loop": None} if has_loop else {})
    )

    assert has_loop == gunicorn._is_stopping(used_up)


def test_a_heartbeat_never_brings_the_kill_forward(worker: Worker) -> None:
    supervisor.send_heartbeat(20)
    supervisor.send_heartbeat(1)
    worker.now += 45

    assert not worker.is_killed()


def test_a_migration_has_no_limit_in_a_reload_that_outlasts_the_graceful_timeout(
    worker: Worker,
) -> None:
    supervisor.note_stop()
    worker.now += 4

    assert math.inf == supervisor.migration_seconds_max()


async def test_a_worker_that_has_timed_out_stops_serving_and_leaves_before_its_kill(
    heartbeat: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    is_killed, booting = threading.Event(), SimpleNamespace(booted=False)
    members = SimpleNamespace(
        begin_leave=lambda: steps.append("begin"), wait_while_busy=lambda: steps.append("async")
    )
    supervisor._masters[os.getpid()].worker = booting
    monkeypatch.setattr(time_limits, "async_members", lambda: members)
    monkeypatch.setattr(supervisor, "poll_timeout", lambda: True)
    monkeypatch.setattr(supervisor, "allow_kill", is_killed.set)
    monkeypatch.setattr(signal, "getsignal", lambda _: print)
    monkeypatch.setattr(os, "kill", lambda _, number: steps.append(number.name))

    def leave(task_timeout: float | None = None) -> None:
        steps.append(f"blocking {task_timeout}")

    await time_limits.leave_at_time_limit(lambda: False, leave, lambda: False)

    assert is_killed.wait(30)
    assert (["SIGTERM", "begin", "blocking 0.0", "async"], True) == (steps, booting.booted)


async def test_a_slow_end_of_the_lifespan_under_hypercorn_has_no_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The threads that delay the exit afterwards still get their own time."""
    clock, server = SimpleNamespace(now=0.0), asyncio.get_running_loop().create_future()
    monkeypatch.setattr(hypercorn, "SystemClock", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(hypercorn, "find_main_task", lambda: server)
    monkeypatch.setattr(hypercorn, "threads_delay_exit", lambda: True)
    stop = hypercorn._Stop(lambda: True, graceful_timeout=3)

    def poll_at(instant: float) -> bool:
        clock.now = instant
        return stop.poll()

    assert [False, False] == [poll_at(0), poll_at(20)]
    server.set_result(None)
    assert [False, True] == [poll_at(21.75), poll_at(22)]


async def test_a_member_closes_after_the_apps_on_its_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []

    class App:
        _running_loop = staticmethod(asyncio.get_running_loop)

        def _hurry(self) -> None:
            steps.append("hurry")

        async def close(self) -> None:
            steps.append("app")

    async def close_member() -> None:
        steps.append("member")

    monkeypatch.setattr(async_members, "APPS_TIMEOUT", 60)
    members, app = async_members.AsyncMembers(), App()
    members.add_app(app)

    members.begin_leave()
    await members.close_after_apps(close_member)

    assert ["hurry", "app", "member"] == steps
