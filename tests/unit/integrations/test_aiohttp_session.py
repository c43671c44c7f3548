"""The storage for aiohttp-session. `tests/others` runs that project's own suite."""

from __future__ import annotations

from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from aiohttp_session import Session

from cache import LocalCache
from cache.integrations.aiohttp_session import Storage


async def test_the_id_of_an_ended_session_is_not_used_again() -> None:
    storage = Storage(LocalCache())
    request = make_mocked_request("GET", "/", headers={"Cookie": "AIOHTTP_SESSION=known"})

    await storage.save_session(request, web.Response(), Session("known", data=None, new=False))

    assert (await storage.load_session(request)).identity is None
