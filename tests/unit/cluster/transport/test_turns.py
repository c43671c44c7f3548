"""Clients of the member port take turns."""

import asyncio

from cache.cluster.maps.messages import Get, Value
from cache.cluster.transport.turns import ROUND_STEPS
from tests.unit.cluster.transport.support import GET, Endpoints


async def test_clients_together_get_few_requests_in_one_iteration(endpoints: Endpoints) -> None:
    member = await endpoints.member()
    counts = [0]

    def serve(request: Get, peer: object) -> Value:
        if not counts[-1]:
            asyncio.get_running_loop().call_soon(counts.append, 0)
        counts[-1] += 1
        return Value(None)

    member.rpc.register(Get, serve)
    clients = [endpoints.client(), endpoints.client()] * 3 * ROUND_STEPS

    await asyncio.gather(*(one.rpc.call(member.address, GET, timeout=15) for one in clients))

    assert len(clients) == sum(counts)
    assert max(counts) <= 2 * ROUND_STEPS
