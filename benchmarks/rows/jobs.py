"""Jobs beside huey, Celery and DBOS. Every side flushes each submit, and three processes work.

huey runs on SQLite, Celery on Redis with `appendfsync always`, and DBOS on PostgreSQL. Unlike ours, huey and
Celery store no result. A task only appends a byte to a file, and a call ends when all its tasks have run.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import stores
from benchmarks.row import COMMAND, PATIENCE, Case, Row, free_port, output, program, until
from benchmarks.trials import Calls, wait
from cache.durable import App, SyncApp

WORKERS = 3
CALLERS = 64
THREADS = 8
"""The concurrent callers of Celery, whose submit blocks. Those of huey would only wait for its lock."""


def count_done(case: Case) -> None:
    with (case.memory / "done").open("ab", buffering=0) as file:
        file.write(b".")


def start_workers(serve: Callable[[Callable[[], object]], object], count: int) -> None:
    """Fork workers, and wait until each has called the function that it gets."""
    forks = multiprocessing.get_context("fork")
    ready = forks.Semaphore(0)
    for _ in range(count):
        forks.Process(target=serve, args=[ready.release]).start()
    assert all(ready.acquire(timeout=PATIENCE) for _ in range(count)), "a worker has not started"


def postgres(case: Case) -> str:
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    initdb, port = Path(initdb or program("initdb")).resolve(), free_port()
    options = {"cwd": case.disk, "user": "nobody" if os.geteuid() == 0 else None}
    if options["user"]:  # The server refuses to run as root.
        shutil.chown(case.disk, "nobody")
    settings = ("-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")
    assert case.start(initdb, "-D", "data", *settings, **options).wait() == 0, "initdb has failed"
    settings = ("-p", port, "-h", "127.0.0.1", "-k", "")
    server = case.start(initdb.with_name("postgres"), "-D", "data", *settings, **options)
    case.at_end.callback(server.wait)
    case.at_end.callback(server.send_signal, signal.SIGQUIT)  # A kill would leak shared memory.
    ask = (initdb.with_name("pg_isready"), "-h", "127.0.0.1", "-p", port)
    until(lambda: case.start(*ask).wait() == 0, pause=0.05)
    return f"postgresql://bench@127.0.0.1:{port}"


def our_url(case: Case) -> str:
    return f"{stores.host_url(case)}&data_dir={case.disk}"


def ours(
    case: Case,
    *,
    workers: int = WORKERS,
    steps: int = 0,
    is_async: bool = False,
    on_postgres: bool = False,
    url_of: Callable[[Case], str] = our_url,
) -> Callable[[Any], Any]:
    """Return the submit, as each side does."""
    if on_postgres:
        app = App(f"{case.shared(postgres)}/postgres", name=case.disk.name)
    else:
        app = App(url_of(case))

    @app.task(name="step")
    async def step(number: int) -> int:
        return number

    @app.task(name="job")
    async def job(_: bytes) -> None:
        assert [await step(number) for number in range(steps)] == [*range(steps)]
        count_done(case)

    async def serve(ready: Callable[[], object]) -> None:
        await app.start()
        ready()
        await asyncio.Event().wait()

    start_workers(lambda ready: wait(serve(ready)), workers)
    if is_async:
        wait(app.start(worker=False))
        return job.submit
    return partial(case.at_end.enter_context(SyncApp(app, worker=False)).submit, job)


def with_huey(case: Case, *, workers: int = WORKERS) -> Callable[[Any], Any]:
    from huey import SqliteHuey

    huey = SqliteHuey(filename=str(case.disk / "huey.db"), fsync=True, timeout=PATIENCE)
    job = huey.task(name="job")(lambda _: count_done(case))
    huey.storage.close()

    def serve(ready: Callable[[], object]) -> None:
        consumer = huey.create_consumer(periodic=False, initial_delay=0.01, max_delay=0.01)
        ready()
        consumer.run()

    start_workers(serve, workers)
    return job


def with_celery(case: Case, *, workers: int = WORKERS, port: int = 0) -> Callable[[Any], Any]:
    import celery.signals

    port = port or stores.redis_server(case, "--appendonly", "yes", "--appendfsync", "always")
    app = celery.Celery(broker=f"redis://127.0.0.1:{port}")

    @app.task(name="job")
    def job(_: bytes) -> None:
        count_done(case)

    def serve(ready: Callable[[], object]) -> None:
        celery.signals.worker_ready.connect(lambda **_: ready(), weak=False)
        quiet = ["--loglevel=error", "--without-gossip", "--without-mingle", "--without-heartbeat"]
        app.worker_main(["--quiet", "worker", "--pool=solo", *quiet])

    start_workers(serve, workers)
    return job.delay


def with_dbos(case: Case, *, steps: int = 0) -> Callable[[Any], Any]:
    """Its workflows run in the calling process, which is its fastest way."""
    from dbos import DBOS

    url = f"{case.shared(postgres)}/dbos"
    DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})

    @DBOS.step()
    async def step(number: int) -> int:
        return number

    @DBOS.workflow()
    async def job(_: bytes) -> None:
        assert [await step(number) for number in range(steps)] == [*range(steps)]
        count_done(case)

    DBOS.launch()
    return job


def submit_one(submit: Callable[[Any], Any], case: Case) -> Calls:
    ids = set[str]()
    return Calls(
        submit,
        [case.random.randbytes(case.size)],
        lambda _, run: run.id not in ids and not ids.add(run.id),
    )


def in_turn(submit: Callable[[Any], Any], arguments: list[bytes]) -> None:
    for argument in arguments:
        submit(argument)


def at_once(submit: Callable[[Any], Any], arguments: list[bytes]) -> None:
    async def call() -> None:
        for argument in waiting:
            await submit(argument)

    async def together() -> None:
        await asyncio.gather(*(call() for _ in range(CALLERS)))

    waiting = iter(arguments)
    wait(together())


def in_threads(submit: Callable[[Any], Any], arguments: list[bytes]) -> None:
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(submit, arguments))


def batches(how: Any, side: Callable[..., Any], **options: Any) -> Callable[[Case], Calls]:
    """Return a side whose call submits its tasks, and waits until they have run."""

    def make(case: Case) -> Calls:
        (done := case.memory / "done").touch()
        submit = side(case, **options)

        def run(arguments: list[bytes]) -> int:
            before = done.stat().st_size
            how(submit, arguments)
            until(lambda: done.stat().st_size >= before + case.size, pause=0.001)
            return done.stat().st_size - before

        arguments = [case.random.randbytes(100) for _ in range(case.size)]
        return Calls(run, [arguments], lambda _, count: count == case.size)

    return make


def flush(case: Case, count: int = 1) -> Calls:
    """Overwrite a page and flush it, which is the least that a durable write costs."""
    file, page = os.open(case.disk / "flushed", os.O_WRONLY | os.O_CREAT), bytes(4096)

    def write(_: object) -> None:
        for _ in range(count):
            os.pwrite(file, page, 0)
            os.fdatasync(file)

    return Calls(write, [0], lambda *_: os.fstat(file).st_size == len(page))


def mail_behind_backlog(case: Case) -> Calls:
    """Time a mail from its submit to its result, while all threads work on runs of 0.1 s."""
    app = App(our_url(case))
    resize = app.task(lambda _: time.sleep(0.1), name="resize")
    mail = app.task(lambda text: text, name="mail")

    def serve(ready: Callable[[], object]) -> None:
        SyncApp(app).start()
        ready()
        signal.pause()

    start_workers(serve, 1)
    jobs = case.at_end.enter_context(SyncApp(app, worker=False))

    async def fill() -> None:
        await asyncio.gather(*(resize.submit(number) for number in range(case.size)))

    jobs.call(fill)
    return Calls(lambda text: mail.delay(text).result(), ["hello"], lambda text, got: got == text)


def list_runs(case: Case) -> Calls:
    at_once(ours(case, workers=0, is_async=True), [b""] * case.size)
    command = (*COMMAND, "runs", "list", "--app", our_url(case))
    return Calls(lambda _: output(*command), [0], lambda _, text: text.count(" job ") == 50)


tasks = partial(Row, unit="tasks", rounds=3, seconds=0.1)

ROWS = [
    Row(
        "jobs: `submit`",
        "blocking",
        (100, 1000),
        "bytes",
        ours=partial(ours, workers=0),
        peers={"huey": partial(with_huey, workers=0), "Celery": partial(with_celery, workers=0)},
        work=submit_one,
        bound=flush,
    ),
    tasks(
        "jobs: submit and run",
        "blocking",
        (30, 300),
        ours=batches(in_turn, ours),
        peers={"huey": batches(in_turn, with_huey), "Celery": batches(in_turn, with_celery)},
        bound=lambda case: flush(case, case.size),
    ),
    tasks(
        "jobs: submit at once and run",
        "async",
        (50, 500),
        ours=batches(at_once, ours, is_async=True),
        peers={"huey": batches(in_turn, with_huey), "Celery": batches(in_threads, with_celery)},
    ),
    *(
        tasks(
            feature,
            "async",
            sizes,
            ours=batches(at_once, ours, steps=steps, is_async=True, on_postgres=True),
            peers={"DBOS": batches(at_once, with_dbos, steps=steps)},
        )
        for feature, steps, sizes in [
            ("jobs on PostgreSQL", 0, (20, 200)),
            ("jobs of ten steps on PostgreSQL", 10, (3, 30)),
        ]
    ),
    Row(
        "jobs: a mail behind a backlog",
        "blocking",
        (2000, 20_000),
        "runs",
        mail_behind_backlog,
        {},
        seconds_max=1.0,
        rounds=3,
        is_costly=True,
    ),
    Row(
        "`cache runs list`",
        "command",
        (1000, 10_000),
        "runs",
        list_runs,
        {},
        seconds_max=0.3,
        rounds=3,
        is_costly=True,
    ),
]
