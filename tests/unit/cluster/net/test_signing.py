"""Authenticated streams: records verify as they were sent, and in no other way."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from unittest.mock import Mock

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.net import frames
from cache.cluster.net.frames import encode_frame
from cache.cluster.net.greetings import Proof
from cache.cluster.net.handshake import MAC_BYTES, StreamSide
from cache.cluster.net.inbound import Peer
from cache.cluster.net.messages import encode_message
from cache.cluster.net.signing import (
    HEADER_BYTES,
    LARGE_PAYLOAD_BYTES,
    PAYLOAD_BYTES_MAX,
    Signer,
    Verifier,
    sign_large,
)
from cache.cluster.net.turns import ROUND_STEPS, SLICE_BYTES
from cache.cluster.replication.call_messages import Read, ReadValues
from cache.errors import CacheError, RemoteProtocolError
from tests.unit.cluster.net.support import (
    GET,
    Endpoint,
    Endpoints,
    Relay,
    eventually,
    get,
    key_of,
)
from tests.unit.cluster.net.test_one_way import notice

KEY = b"k" * 32
SECRET = "a secret of these tests"


def signed(*payloads: bytes) -> list[bytes]:
    """Return the records of some payloads."""
    signer = Signer(KEY)
    return [signer.sign(payload) + payload for payload in payloads]


@given(
    payloads=st.lists(st.binary(min_size=1, max_size=60), max_size=6),
    cuts=st.lists(st.integers(0, 500), max_size=8),
)
def test_what_is_signed_opens_however_it_is_cut(payloads: list[bytes], cuts: list[int]) -> None:
    """A stream has no boundaries."""
    stream = b"".join(signed(*payloads))
    places = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    opener = Verifier(KEY)

    opened = [opener.open(stream[start:end]) for start, end in pairwise(places)]

    assert b"".join(payloads) == b"".join(opened)


def test_large_pieces_become_many_records() -> None:
    """The receiver never holds more than one that is incomplete."""
    pieces = [b"small", bytes(3 * PAYLOAD_BYTES_MAX + 5)]
    written = [bytes(one) for one in sign_large(Signer(KEY), pieces)]

    assert max(map(len, written)) == PAYLOAD_BYTES_MAX
    assert b"".join(pieces) == Verifier(KEY).open(b"".join(written))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda a, b, c: [a, c], id="left out"),
        pytest.param(lambda a, b, c: [a, a], id="repeated"),
        pytest.param(lambda a, b, c: [b, a], id="in another order"),
        pytest.param(lambda a, b, c: [a[:-1] + b"?"], id="changed"),
        pytest.param(lambda a, b, c: [b], id="without the first"),
        pytest.param(lambda a, b, c: [Signer(b"other").sign(b"forged") + b"forged"], id="forged"),
        pytest.param(lambda a, b, c: [bytes(HEADER_BYTES)], id="empty"),
        pytest.param(lambda a, b, c: [b"\xff" * HEADER_BYTES], id="too large"),
    ],
)
def test_anything_else_breaks_the_protocol(change: Callable[..., list[bytes]]) -> None:
    """Nobody between the two sides can change what one of them said."""
    stream = b"".join(change(*signed(b"one", b"two", b"three")))

    with pytest.raises(RemoteProtocolError):
        Verifier(KEY).open(stream)


# -- streams -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", [0, LARGE_PAYLOAD_BYTES // 2, LARGE_PAYLOAD_BYTES - 1])
def test_a_changed_byte_of_a_large_record_is_refused(place: int) -> None:
    record = bytearray(*signed(bytes(LARGE_PAYLOAD_BYTES)))
    record[HEADER_BYTES + place] = 1

    with pytest.raises(RemoteProtocolError, match="failed authentication"):
        Verifier(KEY).open(bytes(record))


def test_the_digest_of_a_large_payload_does_not_pass_for_it() -> None:
    """Anybody who reads the stream can compute that digest, and has the tag."""
    payload = bytes(LARGE_PAYLOAD_BYTES)
    tag, digest = Signer(KEY).sign(payload)[4:], blake3(payload).digest()

    with pytest.raises(RemoteProtocolError, match="failed authentication"):
        Verifier(KEY).open(len(digest).to_bytes(4, "big") + tag + digest)


@pytest.mark.parametrize("size", [0, PAYLOAD_BYTES_MAX + 1, 2**32 - 1])
def test_a_bad_length_is_refused_with_its_header(size: int) -> None:
    with pytest.raises(RemoteProtocolError, match=f"a record of {size} bytes"):
        Verifier(KEY).open(size.to_bytes(4, "big").ljust(HEADER_BYTES, b"\0"))


async def _serving(endpoints: Endpoints) -> tuple[Endpoint, Endpoint, list[bytes]]:
    caller, server = await endpoints.member(secret=SECRET), await endpoints.member(secret=SECRET)
    served: list[bytes] = []

    def serve(request: Read, peer: Peer) -> ReadValues:
        served.append(key_of(request))
        return ReadValues([key_of(request)])

    server.rpc.register(Read, serve)
    return caller, server, served


@pytest.mark.parametrize("does", ["speaks", "repeats"])
async def test_a_stranger_who_relays_a_handshake_gets_nothing_served(
    endpoints: Endpoints, does: str
) -> None:
    """It has seen both proofs pass, but does not know the secret."""
    caller, server, served = await _serving(endpoints)
    async with Relay(server.address) as relay:
        assert ReadValues([b"key"]) == await caller.rpc.call(
            relay.address, GET, timeout=5, anybody=True
        )
        forged = 9 * encode_frame(frames.REQUEST, 9, encode_message(GET))
        assert relay.to_member is not None

        relay.to_member.write(forged if does == "speaks" else relay.requests[0])

        await eventually(lambda: server.count("malformed") == 1)
        assert [b"key"] == served


@pytest.mark.parametrize("end", [None, -1], ids=["a frame", "the start of a frame"])
async def test_nothing_may_come_together_with_the_last_greeting(
    endpoints: Endpoints, end: int | None
) -> None:
    """Before the first record, a stranger could add frames to the proof that it passes on."""
    _, server, served = await _serving(endpoints)
    peer = await endpoints.connect_raw(server.address)
    request = encode_frame(frames.REQUEST, 9, encode_message(GET))

    await peer.greet(StreamSide.INITIATOR, secret=SECRET, added=request[:end])

    await eventually(lambda: server.count("malformed") == 1)
    assert not served


async def test_frames_behind_a_proof_do_not_wait_for_a_turn(endpoints: Endpoints) -> None:
    """A busy member defers a client's frames. The start of a record must not make them pass for signed."""
    _, server, served = await _serving(endpoints)
    peer = await endpoints.connect_raw(server.address)
    proof = encode_frame(frames.GREETING, 0, encode_message(Proof(bytes(MAC_BYTES))))
    request = encode_frame(frames.REQUEST, 9, encode_message(GET))
    room = SLICE_BYTES - len(proof) - len(request) - frames.HEADER_BYTES
    padding = encode_frame(frames.PING, 0, bytes(room))
    server.rpc.backlog.turns.charge(Mock(), ROUND_STEPS)

    await peer.greet(StreamSide.INITIATOR, secret=SECRET, added=request + padding + b"\0")

    await eventually(lambda: bool(served) or server.count("malformed") == 1)
    assert not served


async def test_large_values_pass_an_authenticated_stream(endpoints: Endpoints) -> None:
    """They are cut into records and put together again, in both directions."""
    caller, server, served = await _serving(endpoints)
    large = bytes(range(256)) * 9000

    answer = await caller.rpc.call(server.address, get(large), timeout=10)

    assert ReadValues([large]) == answer
    assert [large] == served


async def test_a_call_reaches_no_other_member_than_the_one_it_is_for(endpoints: Endpoints) -> None:
    """A member behind a relay, or one that took over an old address, is not taken for the one before."""
    caller, server, served = await _serving(endpoints)
    server.rpc.address = server.address
    async with Relay(server.address) as relay:
        with pytest.raises(CacheError, match="advertises another address"):
            await caller.rpc.call(relay.address, GET, timeout=5)
        assert ReadValues([b"key"]) == await caller.rpc.call(
            relay.address, GET, timeout=5, anybody=True
        )
        with pytest.raises(CacheError, match="advertises another address"):
            await caller.rpc.call(relay.address, GET, timeout=5)
    assert [b"key"] == served


async def test_a_call_does_not_reach_a_member_that_has_no_address_yet(endpoints: Endpoints) -> None:
    """A stranger can connect while a member binds its ports, and pass a call on to that stream."""
    caller, server, served = await _serving(endpoints)
    server.rpc.address = None
    async with Relay(server.address) as relay:
        with pytest.raises(CacheError, match="advertises another address"):
            await caller.rpc.call(relay.address, GET, timeout=5)
    assert not served


@pytest.mark.parametrize("sends", ["call", "notice"])
async def test_a_member_is_reached_once_it_has_its_address_back(
    endpoints: Endpoints, sends: str
) -> None:
    """A stranger who had the address may keep open the stream that it passed on to another member."""
    caller, server, _ = await _serving(endpoints)
    server.rpc.address = server.address
    async with Relay(server.address) as relay:
        await caller.rpc.call(relay.address, GET, timeout=5, anybody=True)
        server.rpc.address = relay.address  # New streams reach the member of this address.

        if sends == "notice":
            assert not caller.rpc.notify(relay.address, notice())
        else:
            with pytest.raises(CacheError, match="advertises another address"):
                await caller.rpc.call(relay.address, GET, timeout=5)

        assert ReadValues([b"key"]) == await caller.rpc.call(relay.address, GET, timeout=5)


async def test_a_link_to_another_member_is_closed_once_it_is_idle(endpoints: Endpoints) -> None:
    """A stranger could otherwise hold a descriptor for ever with each address that it gets dialled."""
    caller, server, _ = await _serving(endpoints)
    server.rpc.address = server.address
    async with Relay(server.address) as relay:
        await caller.rpc.call(server.address, GET, timeout=5)
        await caller.rpc.call(relay.address, GET, timeout=5, anybody=True)
        pending = caller.rpc.call(relay.address, GET, timeout=5, anybody=True)
        caller.rpc._keep_alive()
        assert ReadValues([b"key"]) == await pending

        caller.rpc._keep_alive()

        assert [server.address] == list(caller.rpc._links)
