"""Orders on four real workers, one of which is killed every two seconds.

`python -m tests.support.simulations.kills --seconds 3600`. Every fifth kill takes all workers. The ledger
must show
each step of each order, and the stock must count each order once. `--store` chooses the place of the work.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

from cache.errors import IndeterminateError, RejectedError
from tests.integration.durable.shop import Shop
from tests.support.ports import free_port
from tests.support.postgres_server import postgres_server

ROOT = Path(__file__).resolve().parents[3]
CALLERS = WORKERS = 4


class Tally(NamedTuple):
    """The counts of a run whose ledger is clean."""

    kills: int
    orders: int
    repeated_effects: int


class Workers:
    """Worker processes. Each running one has another of `urls`."""

    def __init__(self, folder: Path, urls: Sequence[str]) -> None:
        self._folder = folder
        self._free = list(urls)
        self._urls: dict[asyncio.subprocess.Process, str] = {}
        self.processes: list[asyncio.subprocess.Process] = []

    async def start(self) -> None:
        url = self._free.pop()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tests.integration.durable.shop"),
            cwd=ROOT,
            env={**os.environ, "SHOP_FOLDER": str(self._folder), "SHOP_URL": url},
            stdout=asyncio.subprocess.PIPE,
        )
        self.processes.append(process)
        self._urls[process] = url
        assert process.stdout is not None
        assert b"ready\n" == await process.stdout.readline()

    async def kill(self, victims: list[asyncio.subprocess.Process]) -> None:
        for process in victims:
            self.processes.remove(process)
            with suppress(ProcessLookupError):
                process.kill()
        for process in victims:
            await process.communicate()
            self._free.append(self._urls.pop(process))


def raft_urls(folder: Path) -> list[str]:
    """Return the URLs of four members with separate ports and folders."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(WORKERS)]
    options = f"preset=local&partitions=8&peers={','.join(addresses)}"
    return [f"cluster://{one}/shop?{options}&data_dir={folder / one[-5:]}" for one in addresses]


@asynccontextmanager
async def running(
    folder: Path, count: int, urls: Sequence[str] = ("",) * WORKERS
) -> AsyncIterator[tuple[Shop, Workers]]:
    """Start worker processes, and a member in this process that only calls."""
    shop, workers = Shop(folder, urls[0]), Workers(folder, urls)
    try:
        for _ in range(count):
            await workers.start()
        await shop.app.start(worker=False)
        yield shop, workers
    finally:
        await workers.kill(list(workers.processes))
        await shop.app.close()


async def run_kills(
    folder: Path,
    *,
    kills: Iterable[int],
    interval: float = 2.0,
    urls: Sequence[str] = ("",) * WORKERS,
) -> Tally:
    """Make one kill for each number in `kills`, `interval` seconds apart if the workers start that fast."""
    rng, done, kill_count = Random(0), asyncio.Event(), 0
    results: dict[str, list[str]] = {}

    async def place_orders(caller: int) -> None:
        while not done.is_set():
            key = f"{caller}-{len(results)}"
            while key not in results:
                with suppress(IndeterminateError, RejectedError):
                    run = await shop.order.options(key=key).submit(["a", "b"])
                    await run.send("approved", True)
                    results[key] = await run.result()

    async with running(folder, WORKERS, urls) as (shop, workers):
        async with asyncio.TaskGroup() as group:
            for caller in range(CALLERS):
                group.create_task(place_orders(caller))
            for number in kills:
                kill_count += 1
                kill_at = asyncio.get_running_loop().time() + interval
                while len(workers.processes) < WORKERS:
                    await workers.start()
                await asyncio.sleep(kill_at - asyncio.get_running_loop().time())
                await workers.kill(rng.sample(workers.processes, WORKERS if number % 5 == 4 else 1))
            done.set()
            while len(workers.processes) < WORKERS:
                await workers.start()
        assert 2 * len(results) == await shop.stock.take(0)
    return Tally(kill_count, len(results), check_ledger(folder, results))


def check_ledger(folder: Path, results: dict[str, list[str]]) -> int:
    """Check that each recorded result is its step's last effect; return the number of repeated effects."""
    effects: dict[str, list[tuple[int, str, str]]] = defaultdict(list)
    for line in (folder / "ledger").read_text().splitlines():
        step, what, token, _, nonce = line.split()
        effects[step].append((int(token), what, nonce))
    assert 3 * len(results) == len(effects)
    for key, nonces in results.items():
        last = [effects[f"{key}/{place}"][-1][1:] for place in ("2", "4/0/1", "4/1/1")]
        assert list(zip(("charge", "a", "b"), nonces, strict=True)) == last
    for attempts in effects.values():
        tokens = [token for token, _, _ in attempts]
        assert sorted(set(tokens)) == tokens, "one owner repeated a step, or a token fell"
    return sum(len(attempts) - 1 for attempts in effects.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=600)
    parser.add_argument("--store", choices=("folder", "raft", "postgresql"), default="folder")
    arguments = parser.parse_args()
    end, urls = time.monotonic() + arguments.seconds, [""] * WORKERS
    numbers = itertools.takewhile(lambda _: time.monotonic() < end, itertools.count())
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if arguments.store == "raft":
            urls = raft_urls(folder)
        elif arguments.store == "postgresql":
            urls = [stack.enter_context(postgres_server()).url] * WORKERS
        kills, orders, repeats = asyncio.run(run_kills(folder, kills=numbers, urls=urls))
    print(f"{kills} kills, {orders} orders, {repeats} repeated effects: the ledger is clean")


if __name__ == "__main__":
    main()
