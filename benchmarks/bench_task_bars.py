"""The bars of jobs, beside huey, Celery and DBOS: `./task bench-tasks` (Linux).

huey runs on SQLite with fsync, Celery on Redis without persistence, and DBOS on PostgreSQL. The contenders
take turns, each round has new processes and empty tables, and the figures are medians. A contender that is
not installed is left out. The tasks do nothing but append a byte to a file.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import importlib.util
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from tests.integration.postgres_server import PROGRAMS, postgres_server  # noqa: E402

from benchmarks.support import print_table, redis_server, resident_bytes  # noqa: E402

# Any: the objects of libraries that may be missing.

ROWS: Final = ("submit", "tasks", "postgres", "backlog", "kill")
WORKERS: Final = 3
CALLERS: Final = 64
"""Concurrent submits of an async submitter. huey and Celery have only a blocking submit."""
STEPS: Final = 10
SUBMITS: Final = 300
TIMEOUT: Final = 120.0


class Case(NamedTuple):
    """One contender in one set-up. Its processes get it as JSON."""

    library: str
    url: str = ""
    """Empty for files in `folder`."""
    folder: str = ""
    tasks: int = 0
    steps: int = 0
    is_async: bool = False

    @property
    def address(self) -> str:
        """The URL of cachegrid."""
        return self.url or f"cluster://siblings/{Path(self.folder).name}?data_dir={self.folder}"


# -- the contenders, each in processes of its own ------------------------------------------------


@functools.cache
def _counter(folder: str) -> int:
    return os.open(f"{folder}/done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def count_done(case: Case) -> None:
    os.write(_counter(case.folder), b".")


def done(case: Case) -> int:
    return os.fstat(_counter(case.folder)).st_size


def report(figure: float) -> None:
    print(figure, flush=True)


def with_cachegrid(case: Case, role: str) -> None:
    from cache.durable import App, SyncApp

    app = App(case.address, name=Path(case.folder).name if case.url else None)

    @app.task(name="step")
    async def step(number: int) -> int:
        return number

    @app.task(name="job")
    async def job(number: int) -> None:
        for _ in range(case.steps):
            await step(number)
        count_done(case)

    @app.task(name="hang")
    async def hang() -> None:
        with Path(case.folder, "hung").open("a") as file:  # noqa: ASYNC230
            file.write(f"{os.getpid()} {time.monotonic()}\n")
        await asyncio.Event().wait()

    @app.task(name="flow")
    async def flow() -> None:
        await step(0)
        await hang()

    async def serve() -> None:
        await app.start(worker=role == "work")
        try:
            if role == "work":
                report(0)
                await asyncio.Event().wait()
            await submit_concurrently(case, job.submit)
        finally:
            await app.close()

    if role == "work" or case.is_async:
        return asyncio.run(serve())
    with SyncApp(app, worker=False) as jobs:
        if role == "flow":
            jobs.submit(flow)
            return report(0)
        return submit_in_turn(case, role, lambda number: jobs.submit(job, number))


def with_huey(case: Case, role: str) -> None:
    huey: Any = importlib.import_module("huey").SqliteHuey(
        filename=f"{case.folder}/huey.db", fsync=True, timeout=TIMEOUT
    )
    job = huey.task(name="job")(lambda _: count_done(case))
    if role != "work":
        return submit_in_turn(case, role, job)
    report(0)
    return huey.create_consumer(periodic=False, initial_delay=0.01, max_delay=0.01).run()  # type: ignore[no-any-return]


def with_celery(case: Case, role: str) -> None:
    celery: Any = importlib.import_module("celery")
    app = celery.Celery(broker=case.url)
    app.conf.task_default_queue = Path(case.folder).name

    def job(_: int) -> None:
        count_done(case)

    task = app.task(name="job")(job)
    if role != "work":
        return submit_in_turn(case, role, task.delay)
    importlib.import_module("celery.signals").worker_ready.connect(
        lambda **_: os.write(1, b"0\n"), weak=False
    )
    quiet = ["--loglevel=error", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    app.worker_main(["--quiet", "worker", "--pool=solo", *quiet])
    return None


def with_dbos(case: Case, _role: str) -> None:
    """Its workflows run in the submitting process, which is its cheapest way."""
    dbos: Any = importlib.import_module("dbos").DBOS
    url = f"{case.url.rpartition('/')[0]}/{Path(case.folder).name}"
    dbos(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})

    async def step(number: int) -> int:
        return number

    async def job(number: int) -> None:
        for _ in range(case.steps):
            await recorded(number)
        count_done(case)

    recorded, workflow = dbos.step()(step), dbos.workflow()(job)
    dbos.launch()
    asyncio.run(submit_concurrently(case, workflow))


def submit_in_turn(case: Case, role: str, submit: Callable[[int], object]) -> None:
    """Report the tasks per second, the milliseconds of a submit, or the megabytes after those submits."""
    if role == "rate":
        for count in (case.tasks // 10, case.tasks):
            wanted, started = done(case) + count, time.perf_counter()
            for number in range(count):
                submit(number)
            until(lambda: done(case) >= wanted)  # noqa: B023
        return report(case.tasks / (time.perf_counter() - started))
    times = []
    for number in range(case.tasks):
        started = time.perf_counter()
        submit(number)
        times.append(time.perf_counter() - started)
    return report(
        1000 * statistics.median(times) if role == "time" else resident_bytes("self") / 1e6
    )


async def submit_concurrently(case: Case, submit: Callable[[int], Awaitable[object]]) -> None:
    """Report the tasks per second, after a tenth as many to warm up."""

    async def call(numbers: Iterator[int]) -> None:
        for number in numbers:
            await submit(number)

    for count in (case.tasks // 10, case.tasks):
        numbers, wanted, started = iter(range(count)), done(case) + count, time.perf_counter()
        await asyncio.gather(*(call(numbers) for _ in range(CALLERS)))
        await asyncio.to_thread(until, lambda: done(case) >= wanted)  # noqa: B023
    report(case.tasks / (time.perf_counter() - started))


# -- the measurements ----------------------------------------------------------------------------


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the tasks have not ended in {TIMEOUT:g} s")
        time.sleep(0.005)


@contextmanager
def process(case: Case, role: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, __file__, "--child", role, json.dumps(case)]
    environment = os.environ | {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as child:
        try:
            yield child
        finally:
            child.kill()


def figure_of(child: subprocess.Popen[bytes]) -> float:
    assert child.stdout is not None
    for line in child.stdout:
        with suppress(ValueError):
            return float(line)
    raise RuntimeError(f"{child.args!r} has ended without a figure")


def measure(case: Case, role: str) -> float:
    with process(case, role) as child:
        return figure_of(child)


@contextmanager
def fresh(case: Case, workers: int = 0) -> Iterator[Case]:
    """Yield the case with a new folder, and so with new tables, once its workers run."""
    with tempfile.TemporaryDirectory(prefix="bench") as folder, ExitStack() as stack:
        case = case._replace(folder=folder)
        for child in [stack.enter_context(process(case, "work")) for _ in range(workers)]:
            figure_of(child)
        yield case


def submit_milliseconds(case: Case) -> float:
    with fresh(case._replace(tasks=SUBMITS)) as own:
        return measure(own, "time")


def per_second(case: Case) -> float:
    """Return the tasks or steps per second, from the first submit to the end of the last task."""
    with fresh(case, 0 if case.library == "dbos" else WORKERS) as own:
        return measure(own, "rate") * (case.steps or 1)


def takeover_seconds(case: Case) -> float:
    """Return the time from the kill of a worker until another one has begun its run's open step."""
    with fresh(case, 2) as own:
        (hung := Path(own.folder, "hung")).touch()
        measure(own, "flow")
        until(lambda: hung.read_text().count("\n") == 1)
        killed = time.monotonic()
        os.kill(int(hung.read_text().split()[0]), signal.SIGKILL)
        until(lambda: hung.read_text().count("\n") == 2)
        return float(hung.read_text().split()[-1]) - killed


def add_backlog(case: Case, count: int) -> None:
    """Copy a waiting run in the file itself, because a million submits would take a minute."""
    import apsw

    (path,) = (one for one in Path(case.folder).rglob("*") if _is_database(one))
    columns = "task, queue, submitted, lane, due, state, details, payload"
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute(
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)"
            f" INSERT INTO jobs_runs (id, {columns}) SELECT printf('%032x', n), {columns}"
            " FROM (SELECT * FROM jobs_runs LIMIT 1), numbers",
            (count,),
        )
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def _is_database(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return file.read(15) == b"SQLite format 3" and path.parent.name == "work"
    return False


def backlog_costs(case: Case) -> dict[str, float]:
    figures = {"memory of a submitter, MB": measure(case._replace(tasks=SUBMITS), "memory")}
    started = time.perf_counter()
    command = [sys.executable, "-m", "cache", "runs", "list", "--app", case.address]
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    figures["`cache runs list`, s"] = time.perf_counter() - started
    wanted, started = done(case) + SUBMITS, time.perf_counter()
    with process(case, "work") as worker:
        figure_of(worker)
        figures["start of a worker, s"] = time.perf_counter() - started
        until(lambda: done(case) >= wanted)
        time.sleep(1)
        figures["memory of a worker, MB"] = resident_bytes(worker.pid) / 1e6
    return figures


class Table:
    """Collects the rows."""

    def __init__(self, rounds: int) -> None:
        self.rounds, self.rows = rounds, list[tuple[str, ...]]()

    def compare(
        self, title: str, bar: float, function: Callable[[Case], float], cases: dict[str, Case]
    ) -> None:
        """Add a row for each of our cases, with its speed relative to the fastest rival."""
        figures = defaultdict(list)
        for name, case in [*cases.items()] * self.rounds:
            if case.library == "cachegrid" or importlib.util.find_spec(case.library):
                figures[name].append(function(case))
        medians = {name: statistics.median(all_) for name, all_ in figures.items()}
        is_time = function is submit_milliseconds
        speeds = {name: 1 / it if is_time else it for name, it in medians.items()}
        rivals = [name for name in medians if cases[name].library != "cachegrid"]
        shown = {name: f"{it:.3f}" if is_time else f"{it:,.0f}" for name, it in medians.items()}
        beside = ", ".join(f"{name} {shown[name]}" for name in rivals)
        for name in (one for one in medians if one not in rivals):
            ratio = f"{speeds[name] / max(map(speeds.__getitem__, rivals)):.2f}×" if rivals else ""
            self.rows.append((title + name, shown[name], beside, ratio, f"at least {bar:g}×"))

    def backlog(self, count: int) -> None:
        """Add the costs with `count` waiting runs, and those with none."""
        with fresh(Case("cachegrid")) as empty, fresh(Case("cachegrid")) as full:
            for case in (empty, full):
                measure(case._replace(tasks=1), "time")
            add_backlog(full, count)
            rounds = [(backlog_costs(full), backlog_costs(empty)) for _ in range(self.rounds)]
        for name in rounds[0][0]:
            many, none = (statistics.median(one[side][name] for one in rounds) for side in (0, 1))
            bar = "at most +30" if name.endswith("MB") else "at most +0.5"
            row = (f"{many:.2f}", f"with none {none:.2f}", f"{many - none:+.2f}", bar)
            self.rows.append((f"{count:,} waiting runs: {name}", *row))

    def takeover(self, place: str, url: str) -> None:
        """Add the longest time of a takeover."""
        worst = max(takeover_seconds(Case("cachegrid", url)) for _ in range(self.rounds))
        title = f"from a kill to the next step {place}, worst, s"
        self.rows.append((title, f"{worst:.2f}", "", "", "at most 1"))


def fill(table: Table, row: str, redis: str, postgres: str, backlog: int) -> None:
    ours = Case("cachegrid", tasks=5000, is_async=True)
    if row == "submit":
        cases = {"": Case("cachegrid"), "huey": Case("huey")}
        table.compare("one blocking submit, ms", 1, submit_milliseconds, cases)
    elif row == "tasks":
        cases = {
            f", {CALLERS} async callers": ours,
            ", one blocking caller": Case("cachegrid", tasks=600),
            "huey": Case("huey", tasks=600),
        } | ({"Celery": Case("celery", redis, tasks=600)} if redis else {})
        table.compare("tasks per second, three workers", 2, per_second, cases)
    elif row == "postgres" and postgres:
        ours = ours._replace(url=postgres)
        cases = {"": ours._replace(tasks=2000), "DBOS": Case("dbos", postgres, tasks=200)}
        table.compare("tasks per second on PostgreSQL", 2, per_second, cases)
        cases = {
            "": ours._replace(tasks=256, steps=STEPS),
            "DBOS": Case("dbos", postgres, tasks=64, steps=STEPS),
        }
        table.compare("steps per second on PostgreSQL", 3, per_second, cases)
    elif row == "backlog":
        table.backlog(backlog)
    elif row == "kill":
        table.takeover("on a host", "")
        if postgres:
            table.takeover("on PostgreSQL", postgres)


async def main(rows: list[str], rounds: int, backlog: int) -> None:
    table, redis, postgres = Table(rounds), "", ""
    async with AsyncExitStack() as stack:
        if "tasks" in rows and shutil.which("redis-server"):
            redis = f"redis://127.0.0.1:{await stack.enter_async_context(redis_server())}"
        if {"postgres", "kill"} & {*rows} and PROGRAMS is not None:
            postgres = stack.enter_context(postgres_server()).url
        for row in rows:
            fill(table, row, redis, postgres, backlog)
    print_table(f"Jobs, {rounds} rounds", ("", "cachegrid", "beside", "result", "bar"), table.rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only", choices=ROWS, action="append", help="run this row; may be repeated"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--backlog", type=int, default=1_000_000)
    parser.add_argument("--child", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.child:
        given = Case(*json.loads(arguments.child[1]))
        libraries = {
            "cachegrid": with_cachegrid,
            "huey": with_huey,
            "celery": with_celery,
            "dbos": with_dbos,
        }
        libraries[given.library](given, arguments.child[0])
    else:
        asyncio.run(main(arguments.only or [*ROWS], arguments.rounds, arguments.backlog))
