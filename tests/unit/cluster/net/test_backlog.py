"""The budget for the bytes that a member holds for its clients."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

from cache.cluster.config.limits import KIB, MIB, LimitsConfig
from cache.cluster.net import frames
from cache.cluster.net.backlog import CHECK_INTERVAL, FULL_TIMEOUT, Backlog
from cache.cluster.net.messages import Done
from cache.cluster.net.rpc import Peer
from cache.cluster.replication.call_messages import Read, ReadValues, RunOperations
from cache.errors import IndeterminateError
from tests.unit.cluster.net.support import (
    GET,
    Endpoint,
    Endpoints,
    eventually,
    put,
)

VALUE = bytes(8 * MIB)
BUDGET = 9 * MIB
LIMITS = {"value_bytes_max": len(VALUE), "frame_bytes_max": BUDGET, "send_buffer_bytes_max": BUDGET}


@dataclass(eq=False)
class Client:
    received: int = 0
    unsent: int = 0
    is_dropped: bool = False

    def held_bytes(self) -> tuple[int, int]:
        return self.received, self.unsent

    def is_awaited(self) -> bool:
        return self.unsent > 0

    def proceed(self) -> None:
        pass

    def drop(self, reason: str) -> None:
        self.is_dropped = True


async def test_a_steady_reader_stays_and_a_client_that_only_pings_does_not() -> None:
    """The reader's unsent bytes grow all the time, because messages come faster than it reads."""
    limits = LimitsConfig()
    backlog, reader, pinger = Backlog(limits), Client(unsent=MIB), Client(unsent=MIB)

    for _ in range(int(limits.client_read_timeout / CHECK_INTERVAL) + 1):
        pinger.received += len(b"PING\r\n")
        backlog.count(pinger)
        for change in (-KIB, 2 * KIB):
            reader.unsent += change
            backlog.count(reader)
        backlog._check()

    assert (False, True) == (reader.is_dropped, pinger.is_dropped)
    assert reader.unsent == backlog.size_bytes


async def test_a_full_budget_soon_drops_a_stalled_client_but_none_that_waits() -> None:
    """A client with modest replies does not wait at all."""
    backlog, stalled, waiter = Backlog(LimitsConfig()), Client(unsent=256 * MIB), Client(64 * MIB)
    backlog.count(stalled)
    backlog.count(waiter)
    assert not backlog.admit(waiter)
    assert backlog.admit(Client(), 2 * MIB)

    for _ in range(int(FULL_TIMEOUT / CHECK_INTERVAL) + 2):
        backlog._check()

    assert (True, False) == (stalled.is_dropped, waiter.is_dropped)
    assert backlog.admit(waiter)


async def connect(endpoints: Endpoints, server: Endpoint) -> tuple[Endpoint, asyncio.Transport]:
    client = endpoints.client()
    link = client.rpc._connect(server.address)
    await eventually(lambda: link.is_open)
    assert link.stream is not None
    return client, link.stream


@pytest.mark.slow
async def test_bursts_over_the_budget_wait_for_room(endpoints: Endpoints) -> None:
    """This holds for replies, and for requests, whose received halves fill the budget."""
    server, held = await endpoints.member(LIMITS), []

    def serve(request: Read | RunOperations, peer: Peer) -> ReadValues | Done:
        held.append(sum(sum(one.held_bytes()) for one in server.rpc._inbound))
        return ReadValues([VALUE]) if isinstance(request, Read) else Done()

    server.rpc.register(Read, serve)
    server.rpc.register(RunOperations, serve)
    clients = [(await connect(endpoints, server))[0] for _ in range(10)]

    for request, reply in ((GET, ReadValues([VALUE])), (put(VALUE), Done())):
        calls = [one.rpc.call(server.address, request, timeout=15) for one in 2 * clients]
        assert all(reply == one for one in await asyncio.gather(*calls))

    assert BUDGET < max(held) < 4 * BUDGET
    await eventually(lambda: server.count("client_bytes") == 0)


async def test_a_client_that_sends_half_a_frame_is_disconnected(endpoints: Endpoints) -> None:
    """The half would otherwise stay in memory for as long as the connection."""
    server = await endpoints.member({"client_read_timeout": 0.1})
    _, stream = await connect(endpoints, server)

    stream.write(frames.HEADER.pack(2 * MIB, frames.REQUEST, 1) + bytes(255 * KIB))
    await eventually(lambda: any(one.held_bytes()[0] >= 255 * KIB for one in server.rpc._inbound))
    stream.write(bytes(2 * KIB))  # Only the last read exceeds the client's allowance.

    await eventually(lambda: server.count("clients_dropped") == 1)
    assert 0 == server.count("client_bytes")


async def test_awaited_replies_over_the_reserve_fail_one_by_one(endpoints: Endpoints) -> None:
    """The connection stays, and the router retries such calls."""
    server = await endpoints.member(LIMITS)
    ready: asyncio.Future[ReadValues] = asyncio.get_running_loop().create_future()
    server.rpc.register(Read, lambda request, peer: ready)
    client, _ = await connect(endpoints, server)
    calls = [client.rpc.call(server.address, GET, timeout=15) for _ in range(5)]
    await eventually(lambda: server.count("requests") == 5)

    ready.set_result(ReadValues([VALUE]))

    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert 3 * [ReadValues] + 2 * [IndeterminateError] == [type(one) for one in outcomes]
