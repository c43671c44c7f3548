"""`SyncCache`: the thread that runs each call, and interactions between threads."""

from __future__ import annotations

import asyncio
import importlib
import itertools
import logging
import signal
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from pathlib import Path
from typing import Any, Final, assert_type, cast
from unittest.mock import Mock

import pytest

from cache import Loaded, cached
from cache import open as open_cache
from cache.cluster import ClusterConfig
from cache.cluster.config import LimitsConfig
from cache.consistent.state.commands import PermitHolders, ReadHolders, StructureKind
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    IndeterminateError,
    LockTimeoutError,
    SessionLostError,
    WrongLoopError,
)
from cache.features.loads.operations import LoadGranted
from cache.runtime.background import LoopThread, loop_thread, submit, wait_for
from cache.sync import SyncCache
from cache.sync.engines import SCAN_KEYS, iterate
from cache.values.serializers import SignedPickle
from tests.support.loads import callers_of

THREADS: Final = 50
PATIENCE: Final = 10.0

URLS: Final = {
    "local": "local://",
    "null": "null://",
    "cluster": "cluster://127.0.0.1:0/users?preset=local&partitions=16&consistent.expected_size=1",
}


@pytest.fixture(params=["local", "cluster"])
def cache(request: pytest.FixtureRequest) -> Iterator[SyncCache[Any]]:
    with SyncCache[Any].open(URLS[request.param]) as opened:
        yield opened


@pytest.fixture
def local() -> Iterator[SyncCache[Any]]:
    with SyncCache[Any].open(URLS["local"]) as opened:
        yield opened


@pytest.fixture
def cluster() -> Iterator[SyncCache[Any]]:
    with SyncCache[Any].open(URLS["cluster"]) as opened:
        yield opened


def outcome(call: Callable[[], object]) -> object:
    """Return what a call returns or raises."""
    try:
        return call()
    except BaseException as error:  # noqa: BLE001  # the threads here are interrupted, too
        return error


def together(call: Callable[[], object], count: int = THREADS) -> list[object]:
    """Call from many threads at the same time; return what each got."""
    with ThreadPoolExecutor(count) as threads:
        barrier = threading.Barrier(count)

        def start() -> object:
            barrier.wait(PATIENCE)
            return outcome(call)

        futures = [threads.submit(start) for _ in range(count)]
        return [future.result(PATIENCE) for future in futures]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        threading.Event().wait(0.002)


class Factory:
    """Makes a value when it is released, and says in which threads."""

    def __init__(self, result: object = "loaded") -> None:
        self.result = result
        self.threads: list[int] = []
        self.began = threading.Event()
        self.release = threading.Event()

    def __call__(self) -> object:
        self.threads.append(threading.get_ident())
        self.began.set()
        assert self.release.wait(PATIENCE), "nobody released the factory"
        if isinstance(self.result, BaseException):
            raise self.result
        return self.result


# -- loads ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", sorted(URLS))
def test_fifty_threads_share_one_load(mode: str) -> None:
    """Which runs in one of them."""
    factory = Factory()
    with SyncCache[Any].open(URLS[mode]) as cache, ThreadPoolExecutor(THREADS) as threads:
        callers = [threads.submit(cache.get_or_set, "k", factory) for _ in range(THREADS)]
        factory.began.wait(PATIENCE)
        wait_until(lambda: callers_of("k") == THREADS)
        factory.release.set()

        assert ["loaded"] * THREADS == [caller.result(PATIENCE) for caller in callers]
        assert 1 == len(factory.threads)
        assert factory.threads[0] in {thread.ident for thread in threads._threads}


def test_an_error_reaches_every_thread_and_is_not_kept(cache: SyncCache[Any]) -> None:
    """The error keeps its type, and the next caller loads again."""
    factory = Factory(LookupError("gone"))
    with ThreadPoolExecutor(8) as threads:
        callers = [threads.submit(cache.get_or_set, "k", factory) for _ in range(8)]
        wait_until(lambda: callers_of("k") == 8)
        factory.release.set()
        errors = [caller.exception(PATIENCE) for caller in callers]

    assert [LookupError] * 8 == [type(error) for error in errors]
    assert 1 == len(factory.threads)
    assert "fine" == cache.get_or_set("k", lambda: "fine")


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, SystemExit])
def test_a_thread_that_is_interrupted_hands_the_load_on(
    local: SyncCache[Any], interruption: type[BaseException]
) -> None:
    """It alone gets the interruption; one of the others loads."""
    first, second = Factory(interruption()), Factory("second's")
    with ThreadPoolExecutor(5) as threads:
        leader = threads.submit(outcome, lambda: local.get_or_set("k", first))
        first.began.wait(PATIENCE)
        others = [threads.submit(local.get_or_set, "k", second) for _ in range(4)]
        wait_until(lambda: callers_of("k") == 5)
        second.release.set()
        first.release.set()

        assert isinstance(leader.result(PATIENCE), interruption)
        assert ["second's"] * 4 == [other.result(PATIENCE) for other in others]
    assert 1 == len(second.threads)


def test_in_a_cluster_another_thread_repeats_an_interrupted_load(
    cluster: SyncCache[Any],
) -> None:
    """No caller hangs or fails."""
    factory = Factory(KeyboardInterrupt())
    with ThreadPoolExecutor(2) as threads:
        leader = threads.submit(outcome, lambda: cluster.get_or_set("k", factory))
        factory.began.wait(PATIENCE)
        other = threads.submit(outcome, lambda: cluster.get_or_set("k", lambda: 2))
        wait_until(lambda: callers_of("k") == 2)
        factory.release.set()

        assert isinstance(leader.result(PATIENCE), KeyboardInterrupt)
        assert 2 == other.result(PATIENCE)
    assert 2 == cluster.get_or_set("k", lambda: 3)


def test_an_interruption_as_a_load_starts_frees_the_key(
    cache: SyncCache[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backend has granted the load, but a signal handler raises before the caller knows."""
    backend, main = cache.cache._handle.backend, threading.get_ident()
    run, is_granted = backend.run, threading.Event()

    async def interrupted(operation: Any) -> object:
        result = await run(operation)
        if isinstance(result, LoadGranted):
            monkeypatch.undo()
            is_granted.set()
            signal.pthread_kill(main, signal.SIGINT)
            if threading.get_ident() != main:
                await asyncio.Event().wait()
        return result

    monkeypatch.setattr(backend, "run", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cache.get_or_set("k", lambda: 1)

    assert is_granted.is_set()
    assert [2] == together(lambda: cache.get_or_set("k", lambda: 2), 1)


@pytest.mark.parametrize("loads", [False, True])
def test_a_signal_handler_may_wait_for_the_loop_at_any_step_of_a_call(
    loads: bool, cluster: SyncCache[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop would otherwise block on a lock of the interrupted call, and the member could not leave."""
    monkeypatch.setattr("cache.runtime.background.CHECK_INTERVAL", 0.0001)
    loop = loop_thread().loop()

    async def take_turns() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    def call_with_handler(step: int) -> None:
        steps, resumed = itertools.count(), threading.Event()

        def handler(*_: object) -> None:
            if next(steps) == step:
                resumed.set()
                submit(loop, take_turns).result(PATIENCE)

        loop.call_soon_threadsafe(resumed.wait, PATIENCE)
        sys.setprofile(handler)
        try:
            assert cluster.get_or_set(step, lambda: True) if loads else cluster.add(step, 1)
        finally:
            sys.setprofile(None)

    for step in range(250):
        call_with_handler(step)


def test_the_caller_does_not_free_the_task_of_its_call() -> None:
    """That would run a weakref callback of asyncio, in which Python ignores a signal handler's `sys.exit`."""
    loop = loop_thread().loop()

    async def own_task() -> weakref.ref[Any]:
        return weakref.ref(asyncio.current_task())

    call = submit(loop, own_task)
    task = wait_for(call)
    wait_for(submit(loop, asyncio.sleep, 0))

    assert task() is None


def test_the_caller_does_not_free_a_finished_scan(cluster: SyncCache[Any]) -> None:
    """The loop has a weakref callback on each async generator, as asyncio has on each task."""
    freed_on_loop: list[bool] = []

    async def keys() -> AsyncIterator[str]:
        yield "a"

    unfinished = [keys()]
    weakref.finalize(unfinished[0], lambda: freed_on_loop.append(loop_thread().is_current))

    assert ["a"] == list(iterate(cluster._engine, unfinished))
    assert [True] == freed_on_loop


def test_an_interruption_cancels_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The task would otherwise keep running without a caller."""
    monkeypatch.setattr("cache.runtime.background.CHECK_INTERVAL", 0.0001)
    monkeypatch.setattr(
        "cache.runtime.background.check_no_deadlock", Mock(side_effect=KeyboardInterrupt)
    )
    call = submit(loop_thread().loop(), asyncio.Event().wait)

    with pytest.raises(KeyboardInterrupt):
        wait_for(call)

    wait_until(call.cancelled)


@pytest.mark.parametrize(
    "call",
    ["shop.set('k', Rates())", "with shop: shop.add('k', Rates())"],
)
def test_a_call_during_an_import_that_the_loop_needs_raises(
    call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`pickle` waits on the loop until the module of the class is imported, and the import waits for it."""
    (tmp_path / "rates.py").write_text(f"from holder import shop\nclass Rates: ...\n{call}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("cache.runtime.background.CHECK_INTERVAL", 0.005)

    with SyncCache[Any].open(URLS["cluster"], serializer=SignedPickle(b"k" * 32)) as shop:
        monkeypatch.setitem(sys.modules, "holder", Mock(shop=shop))
        with pytest.raises(IndeterminateError, match="the import of 'rates'"):
            importlib.import_module("rates")


def test_a_load_during_an_import_encodes_its_value_in_the_calling_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "from holder import shop\nclass Fees: ...\nshop.get_or_set('k', Fees)"
    (tmp_path / "fees.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)

    with SyncCache[Any].open(URLS["cluster"], serializer=SignedPickle(b"k" * 32)) as shop:
        monkeypatch.setitem(sys.modules, "holder", Mock(shop=shop))
        assert importlib.import_module("fees").Fees is type(shop.get("k"))
    del sys.modules["fees"]


@pytest.mark.parametrize(("method", "argument"), [("incr", 1), ("get_or_set", int)])
def test_a_call_in_a_logging_handler_that_the_loop_needs_raises(
    method: str, argument: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop logs, so it waits for the handler's lock, whose holder waits for the loop."""
    monkeypatch.setattr("cache.runtime.background.CHECK_INTERVAL", 0.005)
    handled: list[str] = []

    class Throttle(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            handled.append(record.msg)
            if record.msg == "request failed":
                died = logging.makeLogRecord({"msg": "member died"})
                loop_thread().loop().call_soon_threadsafe(self.handle, died)
                getattr(shop, method)("mails", argument)

    with SyncCache[Any].open(URLS["cluster"]) as shop:
        with pytest.raises(IndeterminateError, match="logging handler"):
            Throttle().handle(logging.makeLogRecord({"msg": "request failed"}))

        assert shop.set("k", 1)
        assert ["request failed", "member died"] == handled


def test_a_factory_may_use_the_cache(cache: SyncCache[Any]) -> None:
    """Other keys, any method; its own key would wait for itself, and says so."""

    def outer() -> object:
        cache.set("seen", 1)
        return cache.get_or_set("inner", lambda: cache.get("seen")) + 1

    assert 2 == cache.get_or_set("outer", outer)
    with pytest.raises(CacheError, match="inside its own factory"):
        cache.get_or_set("k", lambda: cache.get_or_set("k", lambda: 1))
    view = cache.namespace("view")
    with pytest.raises(CacheError, match="inside its own factory"):
        view.get_or_set("k", lambda: cache.get_or_set("view:k", lambda: 1))


def test_a_factory_says_how_its_value_is_kept(cache: SyncCache[Any]) -> None:
    """`Loaded`; an async factory is refused."""

    async def wrong() -> int:
        return 1

    assert 1 == cache.get_or_set("k", lambda: Loaded(1, ttl=60, tags=("a",)), ttl=5)
    assert pytest.approx(60, abs=5) == cache.ttl("k")
    assert 1 == cache.invalidate_tags("a")
    assert 2 == cache.get_or_set("k", lambda: Loaded(2, store=False))
    assert not cache.exists("k")
    with pytest.raises(CacheError, match="must not be async"):
        cache.get_or_set("k", wrong)
    with pytest.raises(ValueError, match="ttl="):
        cache.get_or_set("k", lambda: Loaded(1, ttl=-1))
    assert 3 == cache.get_or_set("k", lambda: 3)


@pytest.mark.parametrize("write", ["set", "delete", "clear", "invalidate_tags"])
def test_a_write_during_a_load_wins(cache: SyncCache[Any], write: str) -> None:
    """Those who wait get what was loaded; it is not kept."""
    factory = Factory()
    arguments = {"set": ("k", "new"), "clear": (), "invalidate_tags": ("tag",)}.get(write, ("k",))
    with ThreadPoolExecutor(1) as threads:
        caller = threads.submit(cache.get_or_set, "k", factory, tags=["tag"])
        factory.began.wait(PATIENCE)

        getattr(cache, write)(*arguments)
        factory.release.set()

        assert "loaded" == caller.result(PATIENCE)
    assert cache.get("k") == ("new" if write == "set" else None)


def test_closing_tells_those_who_wait(local: SyncCache[Any]) -> None:
    """Not the one who loads: it has a value."""
    factory = Factory()
    with ThreadPoolExecutor(2) as threads:
        leader = threads.submit(local.get_or_set, "k", factory)
        factory.began.wait(PATIENCE)
        other = threads.submit(outcome, lambda: local.get_or_set("k", factory))
        wait_until(lambda: callers_of("k") == 2)

        local.close()

        assert isinstance(other.result(PATIENCE), ClosedError)
        factory.release.set()
        assert "loaded" == leader.result(PATIENCE)
    with pytest.raises(ClosedError):
        local.get("k")


# -- threads -------------------------------------------------------------------------------------


def test_counts_of_many_threads_add_up(cache: SyncCache[Any]) -> None:
    """No update is lost."""

    def count() -> None:
        for _ in range(20):
            cache.incr("n")

    together(count, 8)

    assert 160 == cache.get("n")


@pytest.mark.slow
def test_bounds_hold_while_threads_write() -> None:
    """At every look; what is found belongs to its key; hits and misses add up."""
    with SyncCache[Any].open("local://?max_entries=100&ttl=1h") as cache:

        def use() -> None:
            for number in range(2_000):
                key = f"k{number % 250}"
                if number % 3 == 0:
                    cache.set(key, key)
                assert cache.get(key, key) == key
                if number % 500 == 0:
                    assert cache.size() <= 100

        assert [None] * 8 == together(use, 8)
        stats = cache.stats()

    assert 8 * 2_000 == stats.hits + stats.misses
    assert 100 == stats.entries


@pytest.mark.slow
def test_what_a_member_owns_is_read_in_any_thread_while_its_loop_writes() -> None:
    """Overwritten all the time, with a memory limit, so that each write takes the key out and in again:
    never absent, never torn, never older than before."""
    limits = LimitsConfig(memory_bytes_max=64 * 2**20)
    config = ClusterConfig.local(partition_count=4, leave_timeout=0.5, limits=limits)
    stop = threading.Event()
    with SyncCache[Any].open(config, map="users") as cache:
        clustered = cache.cache
        cache.set("k", [0, "0" * 100])

        async def write() -> int:
            number = 0
            while not stop.is_set():
                number += 1
                await clustered.set("k", [number, str(number) * 100])
                if number % 20 == 0:
                    await asyncio.to_thread(int)  # Lets the interpreter lock go, too.
            return number

        def read() -> int:
            last = reads = 0
            deadline = time.monotonic() + PATIENCE
            while (reads < 500 or last < 200) and time.monotonic() < deadline:
                reads += 1
                found = cache.get("k")
                assert found is not None
                number, text = found
                assert text == str(number) * 100
                assert number >= last
                last = number
            return last

        writing = asyncio.run_coroutine_threadsafe(write(), loop_thread().loop())
        results = together(read, 4)
        stop.set()
        count = writing.result(PATIENCE)

    assert all(isinstance(result, int) and 200 <= result <= count for result in results), results


def test_hits_of_a_cluster_stay_in_the_thread(cluster: SyncCache[Any]) -> None:
    """They are counted; misses cross, and are counted once."""
    cluster.set("k", 1)
    before = cluster.stats()

    assert (1, 1, 5) == (
        cluster.get("k"),
        cluster.get_or_set("k", lambda: 2),
        cluster.get("x", 5),
    )

    after = cluster.stats()
    assert (2, 1) == (after.hits - before.hits, after.misses - before.misses)


@pytest.mark.slow
def test_an_interrupted_wait_leaves_nothing_behind(cluster: SyncCache[Any]) -> None:
    """Ctrl-C in the main thread: its call is cancelled, the thread that loads goes on."""
    factory = Factory()
    main = threading.main_thread().ident
    assert main == threading.get_ident()
    with ThreadPoolExecutor(2) as threads:
        leader = threads.submit(cluster.get_or_set, "k", factory)
        factory.began.wait(PATIENCE)

        def interrupt() -> None:
            wait_until(lambda: callers_of("k") == 2)
            signal.pthread_kill(main, signal.SIGINT)

        threads.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            cluster.get_or_set("k", factory)
        wait_until(lambda: callers_of("k") == 1)
        factory.release.set()

        assert "loaded" == leader.result(PATIENCE)
    assert 1 == len(factory.threads)


# -- locks ---------------------------------------------------------------------------------------


def test_a_lock_has_one_holder_among_threads(cluster: SyncCache[Any]) -> None:
    """No update under the lock is lost, and the fencing tokens rise."""
    tokens: list[int] = []
    cluster.set("sum", 0)

    def add() -> None:
        with cluster.lock("sum", wait=PATIENCE) as token:
            tokens.append(token)
            cluster.set("sum", (cluster.get("sum") or 0) + 1)

    together(add)

    assert THREADS == cluster.get("sum")
    assert tokens == sorted(set(tokens))
    assert THREADS == len(tokens)


def test_a_lock_is_given_back_whatever_the_body_does(cluster: SyncCache[Any]) -> None:
    """And a view's key is the one that the async lock has."""
    tokens: list[int] = []

    def fail() -> None:
        with cluster.namespace("jobs").lock("report", wait=0) as token:
            tokens.append(token)
            with pytest.raises(LockTimeoutError), cluster.lock("jobs:report", wait=0):
                raise AssertionError("two hold it")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    with cluster.lock("jobs:report", wait=0) as second:
        assert second > tokens[0]
        assert not second.lost.is_set()


def waits_on(loop: asyncio.AbstractEventLoop) -> set[str]:
    """Return the names of the coroutines in which the tasks of a loop wait."""
    names = set()
    for task in asyncio.all_tasks(loop):
        coroutine: Any = task.get_coro()
        while hasattr(coroutine, "cr_await"):
            names.add(coroutine.__name__)
            coroutine = coroutine.cr_await
    return names


@pytest.mark.slow
def test_an_interrupted_wait_for_a_lock_does_not_keep_it(cluster: SyncCache[Any]) -> None:
    """Ctrl-C while another thread holds it: the lock is free when that one is done."""
    main = threading.main_thread().ident
    assert main is not None
    held, free = threading.Event(), threading.Event()

    def hold() -> None:
        with cluster.lock("k"):
            held.set()
            assert free.wait(PATIENCE)

    def interrupt() -> None:
        wait_until(lambda: "_wait_for" in waits_on(loop_thread().loop()))
        signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(2) as threads:
        holder = threads.submit(hold)
        assert held.wait(PATIENCE)
        threads.submit(interrupt)
        with pytest.raises(KeyboardInterrupt), cluster.lock("k", wait=PATIENCE):
            raise AssertionError("another thread holds it")
        free.set()
        holder.result(PATIENCE)
    with cluster.lock("k", wait=PATIENCE) as token:
        assert not token.lost.is_set()


def test_a_consistent_lock_is_that_of_the_node(cluster: SyncCache[Any]) -> None:
    """One holder at a time, whichever way it came; tokens rise, also when a body fails."""
    tokens: list[int] = []

    def fail() -> None:
        with cluster.consistent_lock("report", wait=PATIENCE) as token:
            tokens.append(token)
            with (
                pytest.raises(LockTimeoutError),
                cluster.namespace("jobs").consistent_lock("report", wait=0),
            ):
                raise AssertionError("two hold it")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    with cluster.consistent_lock("report", wait=0) as second:
        assert second > tokens[0]
        assert not second.lost.is_set()
    node = cluster.node
    assert not cluster._run(node.consistent.lock("report").locked)


@pytest.mark.slow
def test_an_interrupted_wait_for_a_consistent_lock_does_not_keep_it(
    cluster: SyncCache[Any],
) -> None:
    main = threading.main_thread().ident
    assert main is not None
    lock = cluster.node.consistent.lock("k")
    held, free = threading.Event(), threading.Event()

    def hold() -> None:
        with cluster.consistent_lock("k", wait=PATIENCE):
            held.set()
            assert free.wait(PATIENCE)

    def interrupt() -> None:
        look = ReadHolders(lock._access.name, StructureKind.LOCK)
        wait_until(lambda: cluster._run(lock._access.query, look, PermitHolders).waiting == 1)
        signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(2) as threads:
        holder = threads.submit(hold)
        assert held.wait(PATIENCE)
        threads.submit(interrupt)
        with pytest.raises(KeyboardInterrupt), cluster.consistent_lock("k", wait=PATIENCE):
            raise AssertionError("another thread holds it")
        free.set()
        holder.result(PATIENCE)
    with cluster.consistent_lock("k", wait=PATIENCE) as token:
        assert not token.lost.is_set()


@pytest.mark.parametrize("kind", ["lock", "consistent_lock"])
def test_an_interrupted_release_frees_the_lock(
    cluster: SyncCache[Any], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """A signal handler raises before the loop has started the release."""

    def interrupt(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    lock = getattr(cluster, kind)("k", wait=PATIENCE)
    with pytest.raises(KeyboardInterrupt), lock:
        monkeypatch.setattr("cache.sync.engines.submit", interrupt)
    assert not lock.locked()


def test_a_consistent_lock_that_was_lost_is_told_at_the_end(cluster: SyncCache[Any]) -> None:
    """Unless the body raised something itself."""
    lost = SessionLostError("lost")

    async def release(*_: object) -> None:
        raise lost

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cache.consistent.lock.ConsistentLock.release", release)
        with pytest.raises(SessionLostError), cluster.consistent_lock("a", wait=PATIENCE):
            pass
        with pytest.raises(ZeroDivisionError), cluster.consistent_lock("b", wait=PATIENCE):
            raise ZeroDivisionError


def test_a_cache_of_one_process_has_no_consistent_locks(local: SyncCache[Any]) -> None:
    """It says what has."""
    with pytest.raises(ConfigError, match=r"has no node.*cluster://.*data=false"):
        local.consistent_lock("k").__enter__()


# -- loops ---------------------------------------------------------------------------------------


async def test_on_a_thread_with_a_loop_a_local_cache_works(local: SyncCache[Any]) -> None:
    """It waits for nobody."""
    local.set("k", 1, ttl=50)

    assert (1, 2) == (local.get("k"), local.get_or_set("x", lambda: 2))


async def test_on_a_thread_with_a_loop_a_node_in_this_process_refuses_calls() -> None:
    """Which would hold that loop up; the remedy is said."""
    cluster = await asyncio.to_thread(SyncCache[Any].open, URLS["cluster"])
    await asyncio.to_thread(cluster.set, "k", 1)

    for call in (
        lambda: cluster.get("k"),
        lambda: cluster.set("k", 2),
        lambda: cluster.get_or_set("absent", lambda: 1),
        cluster.close,
        lambda: next(cluster.scan()),
    ):
        with pytest.raises(WrongLoopError, match=r"asyncio\.to_thread"):
            call()
    await asyncio.to_thread(cluster.close)


def test_on_the_caches_own_loop_it_would_wait_for_itself(cluster: SyncCache[Any]) -> None:
    """The call is rejected instead of deadlocking."""

    async def body() -> object:
        return outcome(lambda: cluster.set("k", 1))

    error = asyncio.run_coroutine_threadsafe(body(), loop_thread().loop()).result(PATIENCE)

    assert isinstance(error, WrongLoopError)
    assert "wait for itself" in str(error)


async def test_it_serves_the_threads_of_an_application_with_a_loop() -> None:
    """Made where the cache lives, used by sync code in threads: one member, not two."""
    async with open_cache(ClusterConfig.local(partition_count=8), map="users") as cache:
        blocking = SyncCache(cache)
        by_map = SyncCache(cache.node.map("users"))
        await cache.set("k", 1)

        assert 1 == await asyncio.to_thread(blocking.get, "k")
        assert 1 == await asyncio.to_thread(by_map.get, "k")
        await asyncio.to_thread(blocking.set, "k", 2)
        assert 3 == await asyncio.to_thread(by_map.incr, "k")
        assert await asyncio.to_thread(lambda: list(blocking.scan())) == ["k"]


def test_a_loop_that_has_ended_is_an_error_or_replaced() -> None:
    """A cache that opens itself moves to the background; others are closed."""
    made: list[SyncCache[Any]] = []

    async def application() -> None:
        cache = open_cache(ClusterConfig.local(partition_count=8), map="users")
        await cache.set("k", 1)
        made.append(SyncCache(cache))

    asyncio.run(application())

    assert made[0].get("k") is None
    made[0].close()


def test_the_background_ends_and_begins_anew() -> None:
    """`stop` closes the adopted objects, and the next call starts a new thread."""
    background = LoopThread()
    closed = []

    class Adopted:
        async def close(self) -> None:
            closed.append(threading.current_thread().name)
            raise LookupError("logged")

    adopted = Adopted()
    background.adopt(adopted)
    first = background.loop()
    background.stop()
    background.stop()
    second = background.loop()
    background.stop()

    assert ["cache.loop"] == closed
    assert first is not second
    assert first.is_closed()
    assert not [t for t in threading.enumerate() if t is background._thread]


def test_calls_that_wait_when_the_background_ends_are_told() -> None:
    """`ClosedError`, and nothing hangs."""
    background = LoopThread()
    loop = background.loop()

    async def forever() -> None:
        await asyncio.Event().wait()

    future = submit(loop, forever)
    background.stop()

    with pytest.raises(ClosedError):
        wait_for(future)
    with pytest.raises(ClosedError):
        submit(loop, forever)


@pytest.mark.parametrize(
    ("interruption", "is_cancelled"), [(KeyboardInterrupt, True), (SystemExit, False)]
)
def test_an_interrupted_submit_leaves_a_started_coroutine_to_the_loop(
    interruption: type[BaseException], is_cancelled: bool
) -> None:
    """asyncio releases the GIL when it wakes the loop. An exit must not cancel a member that leaves."""
    loop = asyncio.new_event_loop()
    tasks: list[Any] = []

    async def work() -> None:
        tasks.append(asyncio.current_task())
        for _ in range(10):
            await asyncio.sleep(0)

    def start_and_interrupt() -> None:
        del loop._write_to_self  # type: ignore[attr-defined]  # It is private.
        loop.run_until_complete(asyncio.sleep(0))
        raise interruption

    with closing(loop):
        loop._write_to_self = start_and_interrupt  # type: ignore[attr-defined]  # It is private.
        with pytest.raises(interruption):
            submit(loop, work)
        outcomes = loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))

    assert [asyncio.CancelledError if is_cancelled else type(None)] == list(map(type, outcomes))


def test_a_call_that_the_loop_accepts_just_before_it_closes_raises(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A loop discards its pending callbacks when it closes."""
    monkeypatch.setattr("cache.runtime.background.CHECK_INTERVAL", 0.0001)
    monkeypatch.setattr(
        "cache.runtime.background.check_no_deadlock",
        Mock(side_effect=AssertionError("still waits")),
    )
    with closing(asyncio.new_event_loop()) as loop:
        call = submit(loop, asyncio.Event().wait)

    with pytest.raises(ClosedError):
        wait_for(call)


@pytest.mark.parametrize("is_decorated", [False, True])
@pytest.mark.parametrize("in_namespace", [False, True])
@pytest.mark.parametrize("outcome", [bytearray(b"done"), LookupError("no such report")])
def test_a_function_may_outlast_the_event_loop_of_its_cache(
    is_decorated: bool, in_namespace: bool, outcome: object
) -> None:
    """The member of a gunicorn worker leaves at a reload, although a slow request is still running."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    shop = SyncCache(
        open_cache(ClusterConfig.local(bind="127.0.0.1:0", partition_count=1), map="shop"),
        loop=loop,
    )

    def report() -> object:
        shop.close()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    view = shop.namespace("reports") if in_namespace else shop
    try:
        found = (
            cached(view, ttl=60, key="report")(report)()
            if is_decorated
            else view.get_or_set("report", report)
        )
    except LookupError as error:
        found = error

    assert (outcome, False) == (found, isinstance(found, bytearray))


def test_a_full_stack_is_not_reported_as_a_closed_cache() -> None:
    """`RecursionError` is a `RuntimeError`, like the error of a closed loop."""
    loop = Mock(call_soon_threadsafe=Mock(side_effect=RecursionError))

    with pytest.raises(RecursionError):
        submit(loop, asyncio.Event().wait)


# -- the rest ------------------------------------------------------------------------------------


def test_the_fast_path_does_what_the_slow_one_does() -> None:
    """Ended keys, keys of other types, what is no key; a copying cache copies."""

    class Clock:
        now = 1.0

        def monotonic(self) -> float:
            return self.now

        wall = monotonic

    clock = Clock()
    cache = SyncCache[Any](open_cache("local://", clock=clock))
    items: dict[str | bytes | int, int] = {"k": 1, b"k": 2, 1: 3}
    cache.set_many(items, ttl=10)

    assert (1, 2, 3) == (cache.get("k"), cache.get(b"k"), cache.get(1))
    with pytest.raises(CodecError):
        cache.get(True)
    clock.now += 10
    assert cache.get("k", "ended") == "ended"
    copying = SyncCache[Any](open_cache("local://", copy=True))
    copying.set("k", [])
    assert copying.get("k") is not copying.get("k")
    assert copying.get_or_set("x", list) is not copying.get_or_set("x", list)


@pytest.mark.parametrize("policy", ["s3fifo", "lru", "wtinylfu"])
def test_hits_count_for_the_policy(policy: str) -> None:
    """A frequently read key survives eviction."""
    with SyncCache[Any].open(f"local://?max_entries=20&policy={policy}") as cache:
        for number in range(400):
            cache.set(f"k{number}", number)
            for _ in range(4):
                assert cache.get("k0") == 0

        assert 1600 == cache.stats().hits


def test_a_scan_comes_in_pieces(cache: SyncCache[Any]) -> None:
    """All of it, or as much as is wanted; the cache can be used meanwhile."""
    count = SCAN_KEYS + 10
    cache.set_many(dict.fromkeys(range(count), 1))

    keys = cache.scan()
    first = next(keys)
    cache.set("new", 1)
    keys.close()  # type: ignore[attr-defined]  # a generator

    assert first in range(count)
    assert {*range(count), "new"} == set(cache.scan())
    assert ["new"] == list(cache.scan("n"))


def test_a_view_belongs_to_its_cache(cache: SyncCache[Any]) -> None:
    """Its keys have the prefix; closing it does nothing."""
    view = cache.namespace("a").namespace("b", ttl=60)
    with view:
        view.set("k", 1)
        assert 1 == view.get("k") == cache.get("a:b:k")
        assert pytest.approx(60, abs=5) == view.ttl("k")
        assert ["k"] == list(view.scan())

    assert cache.exists("a:b:k")
    assert 5 == view.get_or_set("new", lambda: 5) == cache.get("a:b:new")


def test_a_mapping_of_it(cache: SyncCache[Any]) -> None:
    """The mapping behaves like a dict, including `KeyError`, but does not display its values."""
    mapping = cache.as_mapping()
    mapping.update({"a": 1, "b": None}, c=3)

    assert (1, None) == (mapping["a"], mapping["b"])
    assert "b" in mapping
    assert 5.0 not in mapping
    assert {"a", "b", "c"} == set(mapping)
    assert 3 == len(mapping)
    for missing in (
        lambda: mapping["x"],
        lambda: mapping.pop("x"),
        lambda: mapping.__delitem__("x"),
    ):
        with pytest.raises(KeyError, match="x"):
            missing()
    del mapping["a"]
    assert (None, "default") == (mapping.pop("b"), mapping.pop("b", "default"))
    assert (3, 4) == (mapping.setdefault("c", 9), mapping.setdefault("d", 4))
    assert {"c": 3, "d": 4} == dict(mapping)
    assert mapping.popitem()[0] in {"c", "d"}
    mapping.clear()
    assert not mapping
    assert repr(mapping).startswith("<mapping of <SyncCache of <")


def test_it_has_subscripts(cache: SyncCache[Any]) -> None:
    """A stored None is a value, and an empty cache is true."""
    for shop in (cache, cache.namespace("a")):
        assert shop
        shop["k"] = None

        assert ("k" in shop, shop["k"], list(shop)) == (True, None, ["k"])
        assert "other" not in shop
        del shop["k"]
        assert "k" not in shop
        with pytest.raises(KeyError, match="k"):
            shop["k"]
        with pytest.raises(KeyError, match="k"):
            del shop["k"]


def test_lazy_keys_are_read_in_the_calling_thread(cluster: SyncCache[Any]) -> None:
    """A query of an ORM would block the loop."""
    cluster.set(threading.get_ident(), 1)

    def keys() -> Iterator[int]:
        yield threading.get_ident()

    assert {threading.get_ident(): 1} == cluster.get_many(keys()) == cluster.get_many(keys=keys())


def test_setdefault_returns_the_value_of_a_faster_caller(
    cache: SyncCache[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another caller writes the key between the read and the `add`."""
    monkeypatch.setattr(cache, "add", lambda key, value: not cache.set(key, "faster"))

    assert "faster" == cache.as_mapping().setdefault("k", "own") == cache.get("k")


def test_options_go_with_a_url() -> None:
    """A cache has its own already."""
    with pytest.raises(ConfigError, match="ttl: options go with a URL"):
        SyncCache(open_cache("local://"), ttl=5)
    assert "SyncCache of <Cache in a table of 0 entries>" in repr(SyncCache[int]("local://", ttl=5))


def test_a_call_blocks_another_loop_if_allowed() -> None:
    async def view() -> int:
        allowed.get_or_set("n", lambda: 1)
        return allowed.incr("n")

    with SyncCache.open(URLS["cluster"], blocking="allow") as allowed:
        assert_type(allowed, SyncCache[Any])
        assert 2 == asyncio.run(view())
        with pytest.raises(WrongLoopError, match="wait for itself"):
            allowed._run(view)


@pytest.mark.parametrize(
    "url",
    [
        "cluster://127.0.0.1:0/other?preset=local&peers={address}&join_timeout=1",
    ],
)
async def test_a_call_never_blocks_a_member_of_its_own_cluster(url: str) -> None:
    """The call would wait for that member, as slowapi's does beside `cache.open` of its URL."""
    async with open_cache(URLS["cluster"]) as shop:
        url = url.format(address=shop.node.address)
        allowed = SyncCache.open(url, blocking="allow")

        with pytest.raises(WrongLoopError, match="member of the same cluster"):
            allowed.incr("n")
        with pytest.raises(WrongLoopError, match="member of the same cluster"):
            allowed.get_or_set("n", lambda: 1)

    allowed.close()


async def test_a_call_may_block_a_member_of_another_cluster() -> None:
    async with open_cache(URLS["cluster"]):
        with SyncCache.open(URLS["cluster"], blocking="allow") as allowed:
            assert 1 == allowed.incr("n")


def test_threads_share_one_cache_for_a_url_until_it_closes() -> None:
    url = "local://?max_entries=77"

    together(lambda: SyncCache.shared(url).incr("n"))

    with SyncCache.shared(url, blocking="allow") as shared:
        assert THREADS == shared.get("n")
    with SyncCache.shared(url) as reopened:
        assert 0 == reopened.size()


@pytest.mark.parametrize("kind", ["lock", pytest.param("consistent_lock", marks=pytest.mark.slow)])
def test_another_thread_may_release_a_lock(cluster: SyncCache[Any], kind: str) -> None:
    lock, other = getattr(cluster, kind)("k"), getattr(cluster, kind)("k")

    lock.acquire()
    with pytest.raises(LockTimeoutError):
        lock.acquire(wait=0)

    assert not other.release()
    assert other.locked()
    assert [True] == together(lock.release, 1)
    assert not other.locked()


def test_a_block_that_released_early_leaves_the_next_holder_alone(cluster: SyncCache[Any]) -> None:
    lock = cluster.lock("k")

    with lock:
        lock.release()
        together(lock.acquire, 1)

    assert lock.release()


def test_a_block_of_a_lock_may_end_in_another_thread(cluster: SyncCache[Any]) -> None:
    """FastAPI runs the two halves of a dependency in any threads of its pool."""
    lock = cluster.lock("k")

    together(lock.__enter__, 1)
    lock.__exit__(None, None, None)

    assert not lock.locked()


def test_a_thread_releases_its_own_hold_of_a_shared_lock(cluster: SyncCache[Any]) -> None:
    """A lock has two holds after one was lost. Two keys stand for them here."""
    theirs, ours = cluster.lock("theirs"), cluster.lock("ours")
    lock = cluster.lock("k")
    lock._make = Mock(side_effect=[theirs._make(0.0), ours._make(0.0)])
    together(lock.acquire, 1)

    with lock:
        pass

    assert (True, False) == (theirs.locked(), ours.locked())
    assert lock.release()


@pytest.mark.parametrize("url", URLS.values(), ids=URLS)
def test_entering_a_closed_cache_opens_it_again(url: str) -> None:
    """Each `with TestClient(app)` runs the application's lifespan, on a new event loop."""
    opened, blocking = open_cache(url), SyncCache.open(url)

    async def lifespan() -> None:
        async with opened:
            assert 1 == await opened.get_or_set("n", lambda: 1)
            assert (url != URLS["null"]) == await opened.exists("n")
        async with opened.namespace("view"):
            with pytest.raises(ClosedError):
                await opened.get("n")

    for _ in range(2):
        asyncio.run(lifespan())
        with blocking:
            assert 1 == blocking.incr("n")
        with pytest.raises(ClosedError):
            blocking.get("n")


def test_a_load_from_before_the_close_is_not_stored_afterwards(local: SyncCache[Any]) -> None:
    def load() -> str:
        local.close()
        local.__enter__().set("k", "new")
        return "old"

    assert "old" == local.get_or_set("k", load)
    assert "new" == local.get("k")


def test_a_list_in_place_of_tags_is_named_with_the_remedy(cache: SyncCache[Any]) -> None:
    with pytest.raises(CodecError, match=r"invalidate_tags\(\*tags\)"):
        cache.invalidate_tags(cast(str, ["a"]))


async def test_a_loop_shares_the_load_of_a_thread() -> None:
    local, loop, calls = open_cache("local://"), asyncio.get_running_loop(), []

    def load() -> str:
        calls.append(Context().run(submit, loop, local.get_or_set, "k", lambda: "loop"))
        wait_until(lambda: callers_of("k") == 2)
        return "thread"

    blocking = SyncCache(local)
    assert "thread" == await asyncio.to_thread(blocking.get_or_set, "k", load)
    assert "thread" == await asyncio.to_thread(wait_for, calls[0]) == await local.get("k")


async def test_a_blocking_call_does_not_wait_for_a_load_of_the_loop_that_it_blocks() -> None:
    """Nor does its load hide a later write from that one."""
    local, began, may_end = open_cache("local://"), asyncio.Event(), asyncio.Event()

    async def load() -> str:
        began.set()
        await may_end.wait()
        return "old"

    loading = asyncio.ensure_future(local.get_or_set("k", load))
    await began.wait()
    assert "blocking" == SyncCache(local).get_or_set("k", lambda: "blocking")
    await local.set("k", "new")
    may_end.set()

    assert ("old", "new") == (await loading, await local.get("k"))


async def test_a_cache_from_a_url_runs_on_the_given_loop() -> None:
    blocking = SyncCache[Any](URLS["cluster"], loop=asyncio.get_running_loop())

    await asyncio.to_thread(blocking.start)
    loop = blocking.cache._opening.loop
    await asyncio.to_thread(blocking.close)

    assert asyncio.get_running_loop() is loop
