"""cachegrid, whose submitting process is no worker, like those of the rivals."""

import asyncio
import os
import re
import sys
from contextlib import asynccontextmanager

from benchmarks.tasks.done import count_done
from cache.durable import App
from cache.durable.store import SHARD_COUNT

WORKERS = [["-m", __name__, str(number)] for number in range(int(os.environ["BENCH_WORKERS"]))]
STEPS = int(os.environ["BENCH_STEPS"])
URL = os.environ["BENCH_URL"]
PORTS = re.findall(r":(\d+)", URL) or [0]
"""Each worker of a Raft group takes one of the ports in `peers`."""
NUMBER = int(sys.argv[1]) if __name__ == "__main__" else 0
app = App(URL.format(port=PORTS[NUMBER % len(PORTS)]), memory=True)


@app.task
async def step(number):
    return number


@app.task
async def job(number):
    for _ in range(STEPS):
        await step(number)
    count_done()


def has_all_workers():
    store = app._caller.running().store
    owners = {store.owner(shard) for shard in range(SHARD_COUNT)} - {None}
    return not WORKERS or (len(owners) == len(WORKERS) and not store.owned())


@asynccontextmanager
async def submitting():
    await app.start(worker=not WORKERS)
    try:
        yield job.submit
    finally:
        await app.close()


async def work():
    async with app:
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(work())
