"""taskiq on a Redis stream, with results."""

import os
from contextlib import asynccontextmanager

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from benchmarks.tasks.done import count_done

WORKERS = [["-m", "taskiq", "worker", f"{__name__}:broker", "--workers=1", "--log-level=ERROR"]]
URL = os.environ["BENCH_URL"]
broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))


@broker.task
async def job(number):
    count_done()


@asynccontextmanager
async def submitting():
    await broker.startup()
    yield job.kiq
    await broker.shutdown()
