"""Four workers, one cache: `uvicorn --workers 4 fastapi_app:app`.

curl -X PUT 'localhost:8000/prices/apple?price=3'
curl localhost:8000/prices/apple     # whichever worker answers
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import Depends, FastAPI

import cache
from cache.integrations.fastapi import limiter

shop = cache.open(os.environ.get("CACHE_URL", "cluster://siblings/fastapi-shop"))
prices, reports = shop.namespace("prices"), shop.namespace("reports")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Open and close the cache. Only a `CACHE_URL` with `peers` needs this."""
    async with shop:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/prices/{item}")
async def set_price(item: str, price: int) -> dict[str, Any]:
    """Store a price for all workers."""
    await prices.set(item, price)
    return {"worker": os.getpid()}


@app.get("/prices/{item}")
async def get_price(item: str) -> dict[str, Any]:
    """Return a price that any worker stored."""
    return {"worker": os.getpid(), "price": await prices.get(item)}


@app.get("/reports/{name}", dependencies=[Depends(limiter(shop, "1000/m"))])
async def get_report(name: str) -> dict[str, Any]:
    """Build a slow report once, even if many requests reach different workers at the same time."""

    async def make() -> str:
        await asyncio.sleep(0.5)
        return f"{name}, made by {os.getpid()} at {time.time_ns()}"

    return {"worker": os.getpid(), "report": await reports.get_or_set(name, make)}


@app.get("/health")
async def health() -> dict[str, Any]:
    """Name the worker that has answered."""
    return {"worker": os.getpid()}
