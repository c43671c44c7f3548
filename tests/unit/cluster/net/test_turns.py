"""Clients of the member port take turns."""

import asyncio
from unittest.mock import Mock

from cache.cluster.net.turns import ROUND_CLIENTS, ROUND_STEPS, Turns
from cache.cluster.replication.call_messages import Read, ReadValues
from tests.unit.cluster.net.support import GET, Endpoints


async def test_clients_together_get_few_requests_in_one_iteration(endpoints: Endpoints) -> None:
    member = await endpoints.member()
    counts = [0]

    def serve(request: Read, peer: object) -> ReadValues:
        if not counts[-1]:
            asyncio.get_running_loop().call_soon(counts.append, 0)
        counts[-1] += 1
        return ReadValues([None])

    member.rpc.register(Read, serve)
    clients = [endpoints.client(), endpoints.client()] * 3 * ROUND_STEPS

    await asyncio.gather(*(one.rpc.call(member.address, GET, timeout=15) for one in clients))

    assert len(clients) == sum(counts)
    assert max(counts) <= 2 * ROUND_STEPS


async def test_later_rounds_pay_for_a_large_request() -> None:
    turns, client = Turns(), Mock()
    turns.charge(client, 4 * ROUND_STEPS)

    assert not turns.admit(client)
    for expected in (0, 0, 0, 1):
        await asyncio.sleep(0)
        assert expected == client.take_turn.call_count


async def test_an_arrival_passes_a_crowd() -> None:
    turns, clients = Turns(), [Mock() for _ in range(2 * ROUND_CLIENTS + 1)]
    turns.charge(clients[0], ROUND_STEPS)
    assert not any(map(turns.admit, clients))

    await asyncio.sleep(0)
    await asyncio.sleep(0)

    assert [1, 0, 1] == [one.take_turn.call_count for one in clients[::ROUND_CLIENTS]]
