"""Celery on Redis, with results and a pool of threads. Its submit blocks."""

import os
from contextlib import asynccontextmanager

from celery import Celery

from benchmarks.tasks.done import count_done

QUIET = ["--loglevel=error", "--without-gossip", "--without-mingle"]
WORKERS = [["-m", "celery", "-A", __name__, "worker", "--pool=threads", "--concurrency=10", *QUIET]]
app = Celery(broker=os.environ["BENCH_URL"], backend=os.environ["BENCH_URL"])


@app.task
def job(number):
    count_done()


async def submit(number):
    job.delay(number)


@asynccontextmanager
async def submitting():
    yield submit
