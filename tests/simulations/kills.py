"""Orders on four real workers, one of which is killed every two seconds.

`python -m tests.simulations.kills --seconds 3600`. Every fifth kill takes all workers. The ledger must show
each step of each order, and the stock must count each order once.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

from cache.errors import IndeterminateError, RejectedError
from tests.integration.durable.shop import Shop

ROOT = Path(__file__).resolve().parents[2]
CALLERS = 4


class Workers:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.processes: list[asyncio.subprocess.Process] = []

    async def start(self) -> None:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tests.integration.durable.shop"),
            cwd=ROOT,
            env={**os.environ, "SHOP_FOLDER": str(self._folder)},
            stdout=asyncio.subprocess.PIPE,
        )
        self.processes.append(process)
        assert process.stdout is not None
        assert b"ready\n" == await process.stdout.readline()

    async def kill(self, victims: list[asyncio.subprocess.Process]) -> None:
        for process in victims:
            self.processes.remove(process)
            with suppress(ProcessLookupError):
                process.kill()
        for process in victims:
            await process.communicate()


@asynccontextmanager
async def running(folder: Path, count: int) -> AsyncIterator[tuple[Shop, Workers]]:
    """Start worker processes, and a member in this process that only calls."""
    shop, workers = Shop(folder), Workers(folder)
    try:
        for _ in range(count):
            await workers.start()
        await shop.app.start(worker=False)
        yield shop, workers
    finally:
        await workers.kill(list(workers.processes))
        await shop.app.close()


async def run_kills(folder: Path, *, kills: int, interval: float = 2.0) -> tuple[int, int]:
    """Return the number of orders, and that of repeated effects."""
    rng, done = Random(0), asyncio.Event()
    results: dict[str, list[str]] = {}

    async def place_orders(caller: int) -> None:
        while not done.is_set():
            key = f"{caller}-{len(results)}"
            while key not in results:
                with suppress(IndeterminateError, RejectedError):
                    run = await shop.order.options(key=key).submit(["a", "b"])
                    await run.send("approved", True)
                    results[key] = await run.result()

    async with running(folder, 4) as (shop, workers):
        async with asyncio.TaskGroup() as group:
            for caller in range(CALLERS):
                group.create_task(place_orders(caller))
            for number in range(kills):
                kill_at = asyncio.get_running_loop().time() + interval
                while len(workers.processes) < 4:
                    await workers.start()
                await asyncio.sleep(kill_at - asyncio.get_running_loop().time())
                await workers.kill(rng.sample(workers.processes, 4 if number % 5 == 4 else 1))
            done.set()
            await workers.start()
        assert 2 * len(results) == await shop.stock.take(0)
    return len(results), check_ledger(folder, results)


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
    kills = parser.parse_args().seconds // 2
    with tempfile.TemporaryDirectory() as folder:
        orders, repeats = asyncio.run(run_kills(Path(folder), kills=kills))
    print(f"{kills} kills, {orders} orders, {repeats} repeated effects: the ledger is clean")


if __name__ == "__main__":
    main()
