"""cachegrid, whose submitting process is no worker, like those of the rivals."""

import asyncio
import os
from contextlib import asynccontextmanager

from benchmarks.tasks.done import count_done
from cache.durable import App

WORKERS = [["-m", __name__]] * int(os.environ["BENCH_WORKERS"])
STEPS = int(os.environ["BENCH_STEPS"])
app = App(os.environ["BENCH_URL"])


@app.task
async def step(number):
    return number


@app.task
async def job(number):
    for _ in range(STEPS):
        await step(number)
    count_done()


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
