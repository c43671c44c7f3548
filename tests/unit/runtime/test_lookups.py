"""Callers share a lookup within one process."""

from __future__ import annotations

import asyncio
import socket
import threading
from unittest.mock import patch

from cache.runtime.lookups import start_lookup


async def test_a_lookup_outlives_a_caller_and_is_not_shared_with_a_forked_child() -> None:
    may_answer, asked = threading.Event(), []

    def look_up(host: str, *_: object) -> list[tuple[object, ...]]:
        asked.append(host)
        may_answer.wait()
        return [(socket.AF_INET, 0, 0, "", ("127.0.0.1", 0))]

    with patch("socket.getaddrinfo", look_up):
        cancelled, shared = start_lookup("web.test"), start_lookup("web.test")
        cancelled.cancel()
        with patch("os.getpid", return_value=-1):
            in_child = start_lookup("web.test")
        asyncio.get_running_loop().call_soon(may_answer.set)

        assert [["127.0.0.1"]] * 2 == list(await asyncio.gather(shared, in_child))

    assert 2 == len(asked)
