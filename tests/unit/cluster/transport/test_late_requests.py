"""The transport delivers no request long after its deadline."""

from __future__ import annotations

import pytest

from cache.cluster.transport.rpc import KEEPALIVES_MISSED_MAX
from cache.errors import UnavailableError
from tests.unit.cluster.transport.support import GET, Endpoints, eventually


async def test_a_link_that_opens_after_the_deadline_does_not_send(endpoints: Endpoints) -> None:
    server, client = await endpoints.member(), endpoints.client()
    call = client.rpc.call(server.address, GET, timeout=5.0)

    client.clock.pushed = 400.0

    with pytest.raises(UnavailableError, match="not connected in time"):
        await call


async def test_an_idle_caller_stays_connected_only_while_it_pings(endpoints: Endpoints) -> None:
    server, idle, paused = await endpoints.member(), endpoints.client(), endpoints.client()
    kept, lost = (one.rpc._connect(server.address) for one in (idle, paused))
    await eventually(lambda: kept.is_open and lost.is_open)

    for _ in range(KEEPALIVES_MISSED_MAX + 2):
        kept.heard = False
        idle.rpc._keep_alive()
        await eventually(lambda: kept.heard)
        server.rpc._keep_alive()

    await eventually(lambda: lost.ended)
    assert kept.is_open
