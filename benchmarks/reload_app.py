"""The WSGI application of `bench_reload.py`, and its gunicorn settings. `POST /KEY` increments a counter."""

from __future__ import annotations

import os
from wsgiref.types import StartResponse, WSGIEnvironment

import redis

from cache import SyncCache

preload_app = True
threads = 4
loglevel = "warning"

URL = os.environ["COUNTERS_URL"]
counters = redis.Redis.from_url(URL) if URL.startswith("redis:") else SyncCache.shared(URL)


def post_worker_init(_worker: object) -> None:
    """Join before the first request, and tell the benchmark."""
    if isinstance(counters, SyncCache):
        counters.start()
    os.write(1, b"started\n")


def child_exit(_master: object, _worker: object) -> None:
    """Tell the benchmark that a worker has exited."""
    os.write(1, b"exited\n")


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Respond with the new value of the counter."""
    total = counters.incr(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [str(total).encode()]
