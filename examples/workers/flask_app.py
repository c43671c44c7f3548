"""Four workers, one cache: `gunicorn -w 4 --preload flask_app:app`.

The cache outlives the workers, so a reload or a crash keeps its entries.
"""

from __future__ import annotations

import os
import time
from typing import Any

from flask import Flask, request
from flask_caching import Cache

from cache import SyncCache

app = Flask(__name__)
URL = os.environ.get("CACHE_URL", "cluster://siblings/flask-shop/prices")
prices = Cache(app, config={"CACHE_TYPE": "cache.integrations.flask.Cache", "CACHE_URL": URL})
shop = SyncCache.shared(URL)  # The same cache, for the calls that Flask-Caching lacks.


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
    """Check that the cache responds, and name the worker that has answered."""
    shop.exists("any")
    return {"worker": os.getpid()}
