"""Keys and values, drawn from the seed."""

from __future__ import annotations

from random import Random
from typing import Any

import pydantic

TTL = 3600


class Line(pydantic.BaseModel):
    """A line of an order."""

    product: str
    count: int
    price: float


class Order(pydantic.BaseModel):
    """What `order` returns, as a model."""

    id: int
    customer: str
    tags: list[str]
    lines: list[Line]


def keys(random: Random, count: int) -> list[str]:
    return [f"product:{number}" for number in random.sample(range(10**9), count)]


def order(random: Random, lines: int) -> dict[str, Any]:
    """Return a dict of about 70 bytes, and 50 more for each line."""
    return {
        "id": random.randrange(10**9),
        "customer": random.randbytes(10).hex(),
        "tags": [random.randbytes(3).hex() for _ in range(2)],
        "lines": [
            {"product": random.randbytes(6).hex(), "count": count, "price": random.random()}
            for count in range(lines)
        ],
    }


def model(random: Random, lines: int) -> Order:
    return Order(**order(random, lines))
