"""The background event loop."""

import asyncio
import errno
import itertools
import os
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, SimpleNamespace
from unittest.mock import Mock

import pytest

from cache.durable import App, SyncApp
from cache.errors import ConfigError, WrongLoopError
from cache.runtime.background import LoopThread, _Start


def test_eventlet_is_rejected_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Monkey-patching replaces `threading.get_ident` by a function of that module."""
    monkeypatch.setattr("threading.get_ident.__module__", "eventlet.green.thread")

    with pytest.raises(ConfigError, match="--worker-class gthread"):
        LoopThread().loop()


def pretend_uwsgi(
    monkeypatch: pytest.MonkeyPatch, *, threads: int, master: int, worker: int, processes: int
) -> None:
    """Provide the module that uWSGI adds to its processes. `master` is a process id, or 0 for none."""
    module = SimpleNamespace(
        has_threads=threads, masterpid=lambda: master, worker_id=lambda: worker, numproc=processes
    )
    monkeypatch.setitem(sys.modules, "uwsgi", module)


def test_uwsgi_without_threads_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle worker keeps the GIL, so its member would stand still between requests."""
    pretend_uwsgi(monkeypatch, threads=0, master=os.getppid(), worker=1, processes=2)

    with pytest.raises(ConfigError, match="enable-threads"):
        LoopThread().loop()


@pytest.mark.parametrize("has_master", [True, False])
def test_no_loop_starts_before_uwsgi_forks(
    has_master: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uWSGI skips Python's fork hooks, so its workers would wait for a thread that they lack."""
    master, processes = (os.getpid(), 1) if has_master else (0, 2)
    pretend_uwsgi(monkeypatch, threads=1, master=master, worker=0, processes=processes)

    with pytest.raises(ConfigError, match="lazy-apps"):
        LoopThread().loop()


@pytest.mark.parametrize(
    ("has_master", "worker", "processes"),
    [(True, 1, 2), (False, 1, 2), (True, 0, 2), (False, 0, 1)],
    ids=["worker", "worker without master", "mule", "single process"],
)
def test_the_loop_starts_where_uwsgi_forks_no_more(
    has_master: bool, worker: int, processes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = os.getpid() + 1 if has_master else 0
    pretend_uwsgi(monkeypatch, threads=1, master=master, worker=worker, processes=processes)
    thread = LoopThread()

    loop = thread.loop()
    thread.stop()

    assert loop.is_closed()


def test_a_call_of_a_running_app_takes_no_lock() -> None:
    """A signal handler that uses the app would wait for the call that it has interrupted."""
    with SyncApp(App("local://")) as jobs:
        jobs._lock = Mock(side_effect=AssertionError)

        assert 1 == jobs.call(asyncio.sleep, 0, 1)


@pytest.mark.parametrize("package", ["uvloop", "asyncio"])
def test_the_loop_is_uvloop_if_that_is_installed(
    package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(package)
    if package == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    thread = LoopThread()

    loop = thread.loop()
    thread.stop()

    assert package in {base.__module__.partition(".")[0] for base in type(loop).__mro__[:2]}
    assert loop.is_closed()


def test_timers_run_while_the_application_freezes_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under freezegun, a member's calls and its `close` would otherwise wait without end."""
    monkeypatch.setitem(sys.modules, "uvloop", None)
    thread, fired = LoopThread(), threading.Event()
    loop = thread.loop()

    with monkeypatch.context() as frozen:
        frozen.setattr("time.monotonic", lambda: 1e9)
        loop.call_soon_threadsafe(loop.call_later, 0.001, fired.set)
        has_fired = fired.wait(5)
    thread.stop()

    assert has_fired


def test_a_loop_that_cannot_be_created_fails_only_that_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The caller would otherwise wait without end, and hold the lock of the start."""
    no_descriptor = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
    runners = [asyncio.Runner(loop_factory=no_descriptor), asyncio.Runner()]
    monkeypatch.setattr("cache.runtime.background.new_runner", Mock(side_effect=runners))
    thread = LoopThread()

    with pytest.raises(OSError, match="Too many open files"):
        thread.loop()

    assert thread.loop().is_running()
    thread.stop()


@pytest.mark.parametrize("step", ["__init__", "__enter__"], ids=["caller's thread", "new thread"])
def test_a_finalizer_does_not_wait_for_the_start_that_it_interrupts(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The garbage collector can run in both threads, and a signal handler in the caller's."""
    thread, original, errors = LoopThread(), getattr(asyncio.Runner, step), []

    def interrupted(*args: object, **kwargs: object) -> object:
        try:
            thread.loop()
        except WrongLoopError as error:
            errors.append(error)
        return original(*args, **kwargs)

    monkeypatch.setattr(asyncio.Runner, step, interrupted)

    assert thread.loop() is thread.loop()
    thread.stop()
    assert len(errors) == 1


@pytest.mark.parametrize("step", ["_only_submits", "start"], ids=["caller's thread", "loop"])
def test_a_call_does_not_wait_for_the_start_of_the_app_that_it_interrupts(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, errors = SyncApp(App("local://")), []
    owner = SyncApp if step == "_only_submits" else App
    original = getattr(owner, step)

    def interrupt() -> None:
        try:
            jobs.start()
        except WrongLoopError as error:
            errors.append(error)

    def in_the_caller(*args: object) -> object:
        interrupt()
        return original(*args)

    async def on_the_loop(*args: object, **kwargs: object) -> object:
        interrupt()
        return await original(*args, **kwargs)

    monkeypatch.setattr(owner, step, on_the_loop if owner is App else in_the_caller)

    jobs.call(asyncio.to_thread, int)
    jobs.close()
    assert len(errors) == 1


@pytest.mark.parametrize("has_thread", [True, False])
def test_a_call_continues_an_interrupted_start(
    has_thread: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The exit closes the caches on one loop, so a member on a second one would lose its entries."""
    background, is_awaited = LoopThread(), threading.Event()
    start, wait = threading.Thread.start, _Start.wait
    runners: list[asyncio.Runner] = []

    @contextmanager
    def slow_runner() -> Iterator[asyncio.Runner]:
        is_awaited.wait(10)
        with asyncio.Runner() as runner:
            runners.append(runner)
            yield runner

    def interrupted_start(thread: threading.Thread) -> None:
        if has_thread:
            start(thread)
        raise TimeoutError

    def await_result(unfinished: _Start) -> threading.Thread:
        is_awaited.set()
        return wait(unfinished)

    make_runner = Mock(side_effect=slow_runner)
    monkeypatch.setattr("cache.runtime.background.new_runner", make_runner)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", interrupted_start)
        with pytest.raises(TimeoutError):
            background.loop()

    with monkeypatch.context() as patch:
        patch.setattr(_Start, "wait", await_result)
        loop = background.loop()
    background.stop()

    assert (1, 1, True) == (make_runner.call_count, len(runners), loop.is_closed())


def test_another_thread_continues_a_start_that_was_interrupted_anywhere() -> None:
    """A signal handler runs when a function begins or a call into C returns, also while a lock is held."""

    def is_interrupted(background: LoopThread, step: int) -> bool:
        steps = itertools.count()

        def interrupt(frame: FrameType, event: str, _: object) -> None:
            # `Thread.start` has its own faults when it is interrupted.
            callers = [one.f_code.co_qualname for one, _ in traceback.walk_stack(frame)]
            is_step = event in ("call", "c_return") and "LoopThread._start" in callers
            if is_step and "Thread.start" not in callers and next(steps) == step:
                raise KeyboardInterrupt

        sys.setprofile(interrupt)
        try:
            background.loop()
        except KeyboardInterrupt:
            return True
        finally:
            sys.setprofile(None)
        return False

    background, step = LoopThread(), 0
    background.loop()  # The first start imports modules.
    background.stop()

    while is_interrupted(background, step):
        other = threading.Thread(target=background.loop, daemon=True)
        other.start()
        other.join(5)
        assert not other.is_alive(), f"the call hangs after step {step}"
        background.stop()
        step += 1
    background.stop()

    assert step > 0


def test_a_finalizer_does_not_wait_for_a_start_whose_caller_was_interrupted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The new thread would wait for itself, and hold the lock that every later call needs."""
    background, has_caller_left, is_refused = LoopThread(), threading.Event(), threading.Event()

    @contextmanager
    def runner_with_finalizer() -> Iterator[asyncio.Runner]:
        has_caller_left.wait(10)
        try:
            background.loop()
        except WrongLoopError:
            is_refused.set()
        with asyncio.Runner() as runner:
            yield runner

    monkeypatch.setattr("cache.runtime.background.new_runner", runner_with_finalizer)
    with monkeypatch.context() as patch:
        patch.setattr(_Start, "wait", Mock(side_effect=TimeoutError))
        with pytest.raises(TimeoutError):
            background.loop()
    has_caller_left.set()

    assert is_refused.wait(5)
    assert background.loop().is_running()
    background.stop()


RACING_FIRST_CALLS = """
import threading
from concurrent.futures import ThreadPoolExecutor
from cache.runtime.background import LoopThread, loop_thread

both, renew = threading.Barrier(2), LoopThread._renew
LoopThread._renew = lambda self: (both.wait(10), renew(self))
with ThreadPoolExecutor(2) as pool:
    print(len(set(pool.map(lambda _: loop_thread().loop(), range(2)))))
"""


def test_the_first_calls_of_two_threads_share_one_loop() -> None:
    """With two loops, one call of a client would raise `WrongLoopError`. This needs a new process."""
    command = [sys.executable, "-c", RACING_FIRST_CALLS]

    ended = subprocess.run(command, capture_output=True, text=True, timeout=15, check=True)

    assert (ended.stdout, ended.stderr) == ("1\n", "")


def test_the_exit_gives_up_on_a_close_after_its_leave_timeout(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("cache.runtime.background.EXIT_MARGIN", 0.0)
    monkeypatch.setattr("cache.runtime.background.STOP_MARGIN", 60.0)
    thread, hanging = (
        LoopThread(),
        Mock(close=asyncio.Event().wait, config=Mock(leave_timeout=0.01)),
    )
    thread.loop()
    thread.adopt(hanging)

    thread.stop()

    assert "cache.not_closed" in caplog.text
