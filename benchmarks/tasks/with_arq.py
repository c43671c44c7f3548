"""arq on Redis."""

import os
from contextlib import asynccontextmanager

from arq import create_pool
from arq.connections import RedisSettings

from benchmarks.tasks.done import count_done

WORKERS = [["-m", "arq", f"{__name__}.Settings"]]


async def job(context, number):
    count_done()


class Settings:
    functions = (job,)
    redis_settings = RedisSettings.from_dsn(os.environ["BENCH_URL"])
    max_jobs = 100


@asynccontextmanager
async def submitting():
    pool = await create_pool(Settings.redis_settings)
    yield lambda number: pool.enqueue_job("job", number)
    await pool.aclose()
