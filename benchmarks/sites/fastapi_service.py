"""A FastAPI service, for uvicorn."""

import pickle
import random
from typing import Any

import redis.asyncio
from fastapi import FastAPI
from fastapi.responses import JSONResponse

import cache
from benchmarks.inputs import TTL
from benchmarks.sites import KEYS, PRODUCTS, URL

application = FastAPI()


async def load(key: str) -> dict[str, Any]:
    return PRODUCTS[key]


async def load_through_redis(key: str) -> dict[str, Any]:
    if (stored := await store.get(key)) is not None:
        return pickle.loads(stored)
    await store.set(key, pickle.dumps(product := await load(key)), ex=TTL)
    return product


if URL.startswith("redis"):
    store, product_of = redis.asyncio.Redis.from_url(URL), load_through_redis
elif URL:
    store = cache.open(URL)
    product_of = store.cached(ttl=TTL)(load)
else:
    product_of = load


@application.get("/{count}")
async def page(count: int) -> JSONResponse:
    products = {key: await product_of(key) for key in random.choices(KEYS, k=count)}
    return JSONResponse({"visits": await store.incr("visits") if URL else 0, "products": products})
