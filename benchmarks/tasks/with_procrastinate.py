"""procrastinate on PostgreSQL."""

import os
from contextlib import asynccontextmanager

from procrastinate import App, PsycopgConnector

from benchmarks.tasks.done import count_done

WORKERS = [["-m", "procrastinate", f"--app={__name__}.app", "worker", "--concurrency=10"]]
app = App(connector=PsycopgConnector(conninfo=os.environ["BENCH_URL"]))


@app.task
async def job(number):
    count_done()


@asynccontextmanager
async def submitting():
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        yield lambda number: job.defer_async(number=number)
