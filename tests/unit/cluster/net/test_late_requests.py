"""The transport delivers no request long after its deadline."""

from __future__ import annotations

import pytest

from cache.cluster.net import frames
from cache.cluster.net.connection import ConnectionEnd
from cache.cluster.net.messages import encode_message
from cache.cluster.net.rpc import KEEPALIVE_INTERVAL
from cache.errors import ConnectionLostError, UnavailableError
from tests.unit.cluster.net.support import (
    GET,
    Endpoints,
    eventually,
    put,
)

SET = put(b"value")


async def test_a_link_that_opens_after_the_deadline_does_not_send(endpoints: Endpoints) -> None:
    server, client = await endpoints.member(), endpoints.client()
    call = client.rpc.call(server.address, GET, timeout=5.0)

    client.clock.pushed = 400.0

    with pytest.raises(UnavailableError, match="not connected in time"):
        await call


@pytest.mark.parametrize("route", ["direct", "tunnel"])
async def test_a_link_that_is_given_up_is_reset(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    """After an orderly close, the kernel would deliver the link's requests when a cut heals."""
    caller, relay, server = [await endpoints.member() for _ in range(3)]
    relay.rpc.detours.members = lambda: [server.address]
    link = caller.rpc._dial(server.address, relay.address if route == "tunnel" else None)
    await eventually(lambda: link.is_open and not server.rpc._handshaking)
    (inbound,) = server.rpc._inbound
    endings: list[ConnectionEnd] = []
    monkeypatch.setattr(inbound, "on_end", endings.append)

    link.end(ConnectionEnd("the member is dead"))

    await eventually(lambda: inbound.ended)
    assert "reset" in endings[0].text


async def test_an_idle_caller_stays_connected_only_while_it_pings(endpoints: Endpoints) -> None:
    server, idle, paused = await endpoints.member(), endpoints.client(), endpoints.client()
    kept, lost = (one.rpc._connect(server.address) for one in (idle, paused))
    await eventually(lambda: kept.is_open and lost.is_open)

    for _ in range(12):
        server.clock.pushed += KEEPALIVE_INTERVAL
        kept.has_received = False
        idle.rpc._keep_alive()
        await eventually(lambda: kept.has_received)
        server.rpc._keep_alive()

    await eventually(lambda: lost.ended)
    assert kept.is_open


@pytest.mark.parametrize("piece", ["byte", "ping", "echo"])
async def test_a_trickle_does_not_keep_an_old_request_valid(
    endpoints: Endpoints, piece: str
) -> None:
    """An attacker withholds authentic data, and passes on one piece every 20 s."""
    secret = "a secret that the attacker lacks"
    server, client = await endpoints.member(secret=secret), endpoints.client(secret=secret)
    link = client.rpc._connect(server.address)
    await eventually(lambda: link.is_open)
    (inbound,) = server.rpc._inbound
    assert link._signer is not None
    records = []
    for _ in range(3):
        if piece == "echo":
            server.clock.pushed += 5.0
            inbound.receive(frames.PING, 0, b"")
        frame = frames.encode_frame(frames.ECHO if piece == "echo" else frames.PING, 0, b"")
        records.append(link._signer.sign(frame) + frame)
    request = frames.encode_frame(frames.REQUEST, 1, encode_message(GET))
    withheld = b"".join(records) + link._signer.sign(request) + request
    size = 1 if piece == "byte" else len(records[0])

    for at in range(0, 3 * size, size):
        inbound.data_received(withheld[at : at + size])
        server.clock.pushed += 20.0
        server.rpc._keep_alive()
    inbound.data_received(withheld[3 * size :])

    assert (0, 0) == (server.count("requests"), server.count("malformed"))


async def test_a_member_that_was_paused_serves_no_buffered_request(endpoints: Endpoints) -> None:
    server, client = await endpoints.member(), endpoints.client()
    link = client.rpc._connect(server.address)
    await eventually(lambda: link.is_open)
    call = client.rpc.call(server.address, GET, timeout=5.0)

    server.clock.pushed = 51.0

    with pytest.raises(ConnectionLostError):
        await call
    assert 0 == server.count("requests")


@pytest.mark.parametrize("sender", ["caller", "member"])
async def test_an_unrequested_echo_ends_the_stream(endpoints: Endpoints, sender: str) -> None:
    server, client = await endpoints.member(), endpoints.client()
    link = client.rpc._connect(server.address)
    await eventually(lambda: link.is_open)
    (inbound,) = server.rpc._inbound

    (link if sender == "caller" else inbound).send(frames.ECHO, 0, b"")

    await eventually(lambda: link.ended)
    assert 1 == (server if sender == "caller" else client).count("malformed")
