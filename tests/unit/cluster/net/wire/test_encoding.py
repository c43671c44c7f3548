"""Encoding: messages survive the trip, and any other bytes are the peer's fault."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.net.greetings import Hello, decode_greeting
from cache.cluster.net.messages import Done, WireError, decode_reply, decode_request, encode_message
from cache.cluster.replication.call_messages import Ran, Read, ReadValues, RunOperations
from cache.errors import CodecError, RemoteProtocolError

DECODERS: list[Callable[[bytes], object]] = [decode_request, decode_reply, decode_greeting]


def test_request_survives() -> None:
    """A decoded request equals the one sent."""
    request = RunOperations(7, 1, [(2, 1.5, b"\x00\xff")])

    assert decode_request(encode_message(request)) == request


def test_reply_with_nested_records_survives() -> None:
    """Records inside messages are typed too."""
    reply = Ran([b"", 1, WireError("CodecError", "why")])

    assert decode_reply(encode_message(reply)) == reply


def test_greeting_survives() -> None:
    """The handshake's messages have a decoder of their own."""
    hello = Hello(1, "cache", 1024, "a#0", "127.0.0.1:1", b"n" * 16)

    assert decode_greeting(encode_message(hello)) == hello


def test_reply_is_not_a_request() -> None:
    """Each decoder knows only what may pass in its direction."""
    with pytest.raises(RemoteProtocolError):
        decode_request(encode_message(ReadValues([b"x"])))
    with pytest.raises(RemoteProtocolError):
        decode_greeting(encode_message(Done()))


@pytest.mark.parametrize("decode", DECODERS)
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        b"\x91\x32",
        b"\x91" * 100_000 + b"\xc0",
        b"\x92\x32" + b"\x91" * 100_000 + b"\xc0",
        b"\x81\xa1a" * 100_000 + b"\xc0",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xffabc",
        b"\x95\x32\xa2\xff\xfe\x01\xc4\x00\xc2",
        msgspec.msgpack.encode([50, "m", 1.5, [0], ["k"]]),
        msgspec.msgpack.encode([50, "m", 1, [0], ["k"], "more"]),
        msgspec.msgpack.encode([50, "m", "1", [0], ["k"]]),
        msgspec.msgpack.encode([9999]),
        msgspec.msgpack.encode(Done()) + b"\x00",
    ],
    ids=lambda value: value[:12].hex() if isinstance(value, bytes) else value.__name__,
)
def test_bad_bytes_are_the_peers_fault(decode: Callable[[bytes], object], body: bytes) -> None:
    """Whatever a peer sends raises RemoteProtocolError and nothing else."""
    with pytest.raises(RemoteProtocolError):
        decode(body)


@given(body=st.binary(max_size=200))
def test_random_bytes_raise_nothing_else(body: bytes) -> None:
    """The same for bytes nobody thought of."""
    for decode in DECODERS:
        try:
            decode(body)
        except RemoteProtocolError:
            continue


@given(position=st.integers(0, 40), byte=st.integers(0, 255))
def test_one_changed_byte_raises_nothing_else(position: int, byte: int) -> None:
    """The same for a valid message with one byte changed."""
    body = bytearray(encode_message(Read("users", 7, [3], ["key" * 5])))
    body[position % len(body)] = byte

    try:
        decode_request(bytes(body))
    except RemoteProtocolError:
        return


def test_number_that_does_not_fit_is_the_callers_mistake() -> None:
    """MessagePack integers have 64 bits."""
    with pytest.raises(CodecError, match="Read"):
        encode_message(Read("m", 2**65, [], []))


def test_text_that_is_no_unicode_is_the_callers_mistake() -> None:
    """Lone surrogates have no UTF-8 form."""
    with pytest.raises(CodecError, match="Read"):
        encode_message(Read("\ud800", 1, [], []))
