"""A link passes through a relay, over real sockets."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster.net import frames
from cache.cluster.net.link import Link, ReroutedError
from cache.cluster.net.signing import Signer
from cache.cluster.replication.call_messages import Read, ReadValues
from cache.errors import UnavailableError
from tests.unit.cluster.net.support import (
    GET,
    Endpoint,
    Endpoints,
    Relay,
    eventually,
    get,
)

LARGE = ReadValues([b"x" * 300_000])


async def _tunnel(endpoints: Endpoints, **config: Any) -> tuple[Endpoint, Endpoint, Link]:
    """Return a caller, its relay, and its link to a third member, which has yet to open."""
    caller, relay, server = [await endpoints.member(**config) for _ in range(3)]
    server.rpc.register(Read, lambda request, peer: LARGE)
    relay.rpc.detours.members = lambda: [server.address]
    link = caller.rpc._links[server.address] = caller.rpc._dial(server.address, relay.address)
    return caller, relay, link


async def test_a_relay_rejects_a_caller_that_dialled_another_address(endpoints: Endpoints) -> None:
    caller, relay, link = await _tunnel(endpoints, secret="a long secret")

    async with Relay(relay.address) as stranger:
        diverted = caller.rpc._dial(link.address, stranger.address)
        await eventually(lambda: diverted.ended or diverted.is_open)

    assert 1 == relay.count("refused_handshakes")


async def test_a_relay_passes_on_only_the_bytes_of_its_caller(endpoints: Endpoints) -> None:
    """Somebody on the path lets the handshakes pass, and then writes to the stream."""
    _, relay, link = await _tunnel(endpoints, secret="a long secret")
    await eventually(lambda: link.is_open)
    assert link.stream is not None

    link.stream.write(Signer(b"a guess").sign(b"forged") + b"forged")

    await eventually(lambda: link.ended)
    assert 1 == relay.count("malformed")


async def test_a_caller_rejects_the_mark_of_a_relay(endpoints: Endpoints) -> None:
    """Somebody in the middle could otherwise make both ends drop their TLS bindings."""
    caller, server = await endpoints.member(), await endpoints.member()

    caller.rpc._dial(server.address, None).data_received(
        frames.encode_frame(frames.RELAYED, 0, b"")
    )

    assert 1 == caller.count("malformed")


async def test_a_large_request_passes_a_signed_tunnel(endpoints: Endpoints) -> None:
    caller, _, link = await _tunnel(endpoints, secret="a long secret")

    assert LARGE == await caller.rpc.call(link.address, get(bytes(300_000)), timeout=5)


async def test_a_tunnel_leads_only_to_a_member(endpoints: Endpoints) -> None:
    caller, relay, link = await _tunnel(endpoints)
    relay.rpc.detours.members = tuple

    with pytest.raises(UnavailableError):
        await caller.rpc.call(link.address, GET, timeout=5)


async def test_a_relay_stops_reading_while_the_caller_does(endpoints: Endpoints) -> None:
    caller, relay, link = await _tunnel(endpoints)
    await eventually(lambda: link.is_open)
    assert link.stream is not None
    link.stream.pause_reading()

    calls = [caller.rpc.call(link.address, GET, timeout=10) for _ in range(60)]

    await eventually(lambda: not all(one.is_reading() for one in relay.transport._streams))
    link.stream.resume_reading()
    assert [LARGE] * 60 == await asyncio.gather(*calls)


async def test_a_lost_relay_is_not_held_against_the_peer(endpoints: Endpoints) -> None:
    caller, relay, link = await _tunnel(endpoints)
    await eventually(lambda: link.is_open)

    call = caller.rpc.call(link.address, GET, timeout=5)
    await relay.close()

    with pytest.raises(ReroutedError):
        await call


async def test_no_call_overtakes_one_that_a_change_of_route_failed(endpoints: Endpoints) -> None:
    """An owner holds back later writes only once it has learnt that an earlier one failed."""
    caller, relay, link = await _tunnel(endpoints)
    direct = caller.rpc._dial(link.address, None)
    await eventually(lambda: link.is_open and direct.is_open)
    calls = [caller.rpc.call(link.address, GET, timeout=5)]
    link.loop.call_soon(lambda: calls.append(caller.rpc.call(link.address, GET, timeout=5)))

    await caller.rpc.detours._adopt(direct)

    assert [ReroutedError] * 2 == [type(call.exception()) for call in calls]
    await eventually(lambda: all(one.is_closing() for one in relay.transport._streams))
