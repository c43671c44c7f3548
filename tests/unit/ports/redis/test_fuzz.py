"""Feeds arbitrary bytes in arbitrary pieces to the parser of the RESP port."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.ports.redis.parser import (
    ARGUMENT_OVERHEAD,
    LINE_BYTES_MAX,
    ProtocolError,
    RequestLimits,
    RequestParser,
)

LIMITS = RequestLimits(arguments_max=50, bulk_bytes_max=60_000, request_bytes_max=100_000)
COMMANDS = st.lists(st.lists(st.binary(max_size=40), min_size=1, max_size=6), max_size=8)
SNIPPETS = st.sampled_from(
    [
        b"*",
        b"$",
        b"\r\n",
        b"\n",
        b"1",
        b"3",
        b"-1",
        b"0",
        b'"',
        b"'",
        b"\\x4",
        b"GET",
        b" ",
        b":",
        b"60000",
    ]
)
HOSTILE = st.lists(st.one_of(SNIPPETS, st.binary(max_size=12)), max_size=40).map(b"".join)
CUTS = st.lists(st.integers(1, 30), min_size=1, max_size=12)


def encode(words: list[bytes]) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def outcome(data: bytes, cuts: list[int]) -> tuple[list[list[bytes]], str]:
    """Parse `data` in pieces of the lengths `cuts`; return the commands and the error text, if any."""
    parser = RequestParser()
    found: list[list[bytes]] = []
    at = turn = 0
    while at < len(data):
        piece = data[at : at + cuts[turn % len(cuts)]]
        at, turn = at + len(piece), turn + 1
        parser.feed(piece)
        try:
            while parser.unparsed_bytes >= parser.needed_bytes:
                parser.parse(LIMITS)
                assert all(parser.commands)
                found += parser.commands
                parser.commands.clear()
        except ProtocolError as error:
            return found, str(error)
        held_max = LINE_BYTES_MAX + LIMITS.request_bytes_max + len(piece)
        assert parser.waiting_bytes <= held_max + ARGUMENT_OVERHEAD * LIMITS.arguments_max
    return found, ""


@pytest.mark.slow
@given(COMMANDS, CUTS)
def test_every_command_is_read_as_it_was_sent(commands: list[list[bytes]], cuts: list[int]) -> None:
    assert outcome(b"".join(map(encode, commands)), cuts) == (commands, "")


@given(HOSTILE, CUTS)
def test_pieces_make_no_difference_and_nothing_else_is_raised(data: bytes, cuts: list[int]) -> None:
    """The commands, and the error after them, depend on the bytes alone."""
    assert outcome(data, cuts) == outcome(data, [max(1, len(data))])


REPLIES = st.sampled_from(
    b"*0 *1 *2 *-1 *01 *999 *2000000000 $1 $-1 $01 a abc :1 +a -a _ #t ,1.5 (1 %1 ~1 >1 |1 =5 txt:a".split()
).map(lambda line: line + b"\r\n")


@given(st.lists(REPLIES | st.sampled_from([[b"a"], [b"b", b""], [b"c"] * 51]).map(encode)), CUTS)
def test_replies_among_commands_are_read_alike_in_any_pieces(
    pieces: list[bytes], cuts: list[int]
) -> None:
    data = b"".join(pieces)

    assert outcome(data, cuts) == outcome(data, [10 * cut for cut in cuts])
