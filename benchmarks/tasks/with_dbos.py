"""DBOS on PostgreSQL. Its workflows run in the submitting process, which is its cheapest way."""

import os
from contextlib import asynccontextmanager

from dbos import DBOS

from benchmarks.tasks.done import count_done

WORKERS = []
STEPS = int(os.environ["BENCH_STEPS"])
DBOS(
    config={
        "name": "bench",
        "system_database_url": os.environ["BENCH_URL"],
        "log_level": "ERROR",
        "run_admin_server": False,
    }
)


@DBOS.step()
async def step(number):
    return number


@DBOS.workflow()
async def job(number):
    for _ in range(STEPS):
        await step(number)
    count_done()


@asynccontextmanager
async def submitting():
    DBOS.launch()
    yield job
    DBOS.destroy()
