"""Plain HTTP requests, with full control of the headers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import aiohttp

from tests.support.ports import free_port


class Answer(NamedTuple):
    status: int
    text: str
    headers: Mapping[str, str]


async def fetch(address: str | None, path: str, body: str | None = None, **headers: str) -> Answer:
    """Send a GET, or a POST if there is a body. Underscores in the names of headers become dashes."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    method, url = "GET" if body is None else "POST", f"http://{address}{path}"
    async with aiohttp.request(method, url, data=body, headers=named) as response:
        return Answer(response.status, await response.text(), response.headers)


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"
