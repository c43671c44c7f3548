"""The window of a transfer follows the bandwidth of its link."""

from __future__ import annotations

import asyncio
import math

import pytest

from cache.cluster.replication.window import BANDWIDTH_MIN, CHUNK_TIMEOUT, QUEUE_SECONDS, Window
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import ConnectionLostError

CHUNK_BYTES = 1000


async def send(window: Window, size: int) -> asyncio.Future[Reply]:
    response = asyncio.Future[Reply]()
    await window.open()
    window.add(size, response)
    return response


@pytest.mark.parametrize("fails", [False, True])
async def test_only_a_message_that_has_arrived_widens_the_window(*, fails: bool) -> None:
    window = Window(8, CHUNK_BYTES, math.inf)
    response = await send(window, 1_000_000 * CHUNK_BYTES)
    if fails:
        response.set_exception(ConnectionLostError("not responding"))
    else:
        response.set_result(Done())

    await send(window, CHUNK_BYTES)

    assert fails == (window.queued_seconds == QUEUE_SECONDS)


async def test_a_message_has_time_to_cross_the_slowest_link_behind_those_in_flight() -> None:
    window = Window(8, CHUNK_BYTES, math.inf)

    await send(window, 2 * BANDWIDTH_MIN)

    assert CHUNK_TIMEOUT + 5 == window.timeout(3 * BANDWIDTH_MIN)
