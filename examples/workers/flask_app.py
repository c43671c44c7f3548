"""Four workers, one cache: `gunicorn -w 4 --preload flask_app:app`.

gunicorn loads the application before it forks the workers. Each worker joins the cluster on its first
request, and leaves when it exits.
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import Any

from flask import Flask, request
from flask_caching import Cache

from cache import SyncCache

app = Flask(__name__)
URL = "cluster://siblings/flask-shop/prices"
prices = Cache(app, config={"CACHE_TYPE": "cache.integrations.flask.Cache", "CACHE_URL": URL})
shop = SyncCache.shared(URL)  # The same member, for the calls that Flask-Caching lacks.


@app.put("/prices/<item>")
def set_price(item: str) -> dict[str, Any]:
    """Store a price for all workers."""
    prices.set(item, int(request.args["price"]))
    return {"worker": os.getpid()}


@app.get("/prices/<item>")
def get_price(item: str) -> dict[str, Any]:
    """Return a price that any worker stored."""
    return {"worker": os.getpid(), "price": prices.get(item)}


@app.get("/reports/<name>")
def get_report(name: str) -> dict[str, Any]:
    """Build a slow report once, even if many requests reach different workers at the same time."""

    def make() -> str:
        time.sleep(0.5)
        return f"{name}, made by {os.getpid()} at {time.time_ns()}"

    return {"worker": os.getpid(), "report": shop.get_or_set(f"report:{name}", make)}


@app.get("/health")
def health() -> dict[str, Any]:
    """Report how many workers share the cache, and whether each key has all its replicas."""
    shop.exists("any")  # The first call of a worker makes it a member.

    async def look() -> dict[str, Any]:
        stats = shop.cache.node.stats()
        return {"members": stats.members, "whole": stats.under_replicated == 0}

    seen = asyncio.run_coroutine_threadsafe(look(), shop.cache.loop).result()
    return {"worker": os.getpid(), **seen}
