"""Reloads gunicorn with counters in the cache or in Redis: `python benchmarks/bench_reload.py`.

The master and all workers share one core. The exit status is 1 if an increment was lost or counted twice.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.support import pin, print_table, redis_server, run_contest
from benchmarks.workers import ROOT, WorkerError

KEYS: Final = range(3000)
CALLER_COUNT: Final = 6
CALL_INTERVAL: Final = 0.05
"""Seconds between two requests of a caller during the reload."""
RUN_TIMEOUT: Final = 600.0
"""Seconds for one start, reload and check."""


class Reload(NamedTuple):
    """The measurements of one reload."""

    seconds: float
    """The time until all old workers have exited and all new ones have started."""
    outage_seconds: float
    """The longest time without a successful request."""
    failed_count: int
    wrong_count: int


class Traffic:
    """Increments the counters, and checks each sum. A counter has one caller at a time."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.succeeded_at: list[float] = []
        self.failures: Counter[int] = Counter()
        self.wrong_count = 0
        self._session = session
        self._sums: Counter[int] = Counter()

    async def increment(self, key: int) -> None:
        """Send one request. A failed one may have taken effect."""
        try:
            async with self._session.post(f"/{key}", raise_for_status=True) as response:
                total = int(await response.read())
        except aiohttp.ClientError:
            self.failures[key] += 1
            return
        self.succeeded_at.append(time.monotonic())
        self.wrong_count += not 1 <= total - self._sums[key] <= 1 + self.failures[key]
        self._sums[key] = total

    async def increment_all(self) -> None:
        """Increment every counter once."""
        for key in KEYS:
            await self.increment(key)

    async def call_until(self, end: asyncio.Future[float], keys: Sequence[int]) -> None:
        """Increment `keys` in turn until `end` is done."""
        turns = itertools.cycle(keys)
        while not end.done():
            await self.increment(next(turns))
            await asyncio.sleep(CALL_INTERVAL)


@asynccontextmanager
async def gunicorn(url: str, workers: int) -> AsyncIterator[tuple[asyncio.subprocess.Process, int]]:
    """Run `reload_app.py`; yield the master and its port."""
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        master = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", "benchmarks.reload_app"),
            *("--config=python:benchmarks.reload_app", f"--workers={workers}"),
            f"--bind=fd://{listener.fileno()}",
            env={**os.environ, "XDG_RUNTIME_DIR": folder, "COUNTERS_URL": url},
            cwd=ROOT,
            stdout=asyncio.subprocess.PIPE,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            pin(master.pid, "same", index=0)
            yield master, listener.getsockname()[1]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(master.pid, signal.SIGKILL)
            await master.wait()


async def seconds_until(master: asyncio.subprocess.Process, **counts: int) -> float:
    """Wait until gunicorn has printed each of these words so many times; return the seconds."""
    assert master.stdout is not None, "started with a pipe"
    began_at, missing = time.monotonic(), Counter(counts)
    while missing:
        if not (line := await master.stdout.readline()):
            raise WorkerError("gunicorn has exited; see its log above")
        missing -= Counter([line.decode().strip()])
    return time.monotonic() - began_at


async def measure_reload(url: str, workers: int) -> Reload:
    """Start gunicorn, fill the counters, reload it under traffic, and check every counter."""
    async with (
        asyncio.timeout(RUN_TIMEOUT),
        gunicorn(url, workers) as (master, port),
        aiohttp.ClientSession(
            f"http://127.0.0.1:{port}", headers={"Connection": "close"}
        ) as session,
    ):
        await seconds_until(master, started=workers)
        traffic = Traffic(session)
        await traffic.increment_all()
        traffic.succeeded_at = [time.monotonic()]
        master.send_signal(signal.SIGHUP)
        end = asyncio.create_task(seconds_until(master, started=workers, exited=workers))
        shares = [KEYS[caller::CALLER_COUNT] for caller in range(CALLER_COUNT)]
        await asyncio.gather(*(traffic.call_until(end, keys) for keys in shares))
        await traffic.increment_all()
    outage = max(later - earlier for earlier, later in itertools.pairwise(traffic.succeeded_at))
    return Reload(end.result(), outage, traffic.failures.total(), traffic.wrong_count)


async def main(arguments: argparse.Namespace) -> int:
    rows, wrong_count = [], 0
    url = f"cluster://siblings/bench-reload?partitions={arguments.partitions}"
    for workers in arguments.workers:
        async with redis_server("same") as port:
            theirs = await measure_reload(f"redis://127.0.0.1:{port}", workers)
        ours = await measure_reload(url, workers)
        wrong_count += ours.wrong_count
        for name, one in (("Redis", theirs), ("cache", ours)):
            rows.append(
                [
                    *(str(workers), name),
                    f"{one.seconds:.1f} s ({one.seconds / theirs.seconds:.1f}×)",
                    f"{one.outage_seconds:.1f} s ({one.outage_seconds / theirs.outage_seconds:.1f}×)",
                    *(str(one.failed_count), str(one.wrong_count)),
                ]
            )
    header = ["workers", "counters in", "reload", "longest outage", "failed requests", "wrong sums"]
    print_table(f"A reload on one core, {arguments.partitions:,} partitions", header, rows)
    return int(wrong_count > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--workers", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--partitions", type=int, default=1024)
    run_contest("bench_reload", main(parser.parse_args()))
