"""Both sides of seals and frames give the same results for the same bytes, however they are cut."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import Final

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.transport.seals import HEADER_BYTES, LARGE_PAYLOAD_BYTES, PAYLOAD_BYTES_MAX
from cache.cluster.wire.frames import Frame, encode_frame
from cache.errors import RemoteProtocolError
from tests.twins import PYTHON, Side, assert_no_leak, compiled

KEY: Final = b"k" * 32
KEYS: Final = st.binary(max_size=64)
SIZES: Final = st.sampled_from(
    [1, 123, 124, 125, 127, 128, 129, 256, LARGE_PAYLOAD_BYTES - 1, LARGE_PAYLOAD_BYTES]
) | st.integers(1, 400)
"""BLAKE2b has blocks of 128 bytes."""
PAYLOADS: Final = st.lists(SIZES.map(lambda size: Random(size).randbytes(size)), max_size=5)
CUTS: Final = st.lists(st.integers(0, 2000), max_size=8)
DAMAGE: Final = st.lists(st.tuples(st.integers(0, 2000), st.integers(0, 255)), max_size=1)
IDS: Final = st.sampled_from([0, 2**32, 2**63, 2**64 - 1]) | st.integers(0, 2**64 - 1)
FRAMES: Final = st.lists(st.tuples(st.integers(0, 255), IDS, st.binary(max_size=20)), max_size=5)


def sealed(side: Side, key: bytes, payloads: Sequence[bytes]) -> bytes:
    sealer = side.Sealer(key)
    return b"".join(sealer.seal(payload) + payload for payload in payloads)


def damaged(data: bytes, damage: Sequence[tuple[int, int]]) -> bytes:
    changed = bytearray(data)
    for place, byte in damage if data else ():
        changed[place % len(data)] = byte
    return bytes(changed)


def opened(side: Side, key: bytes, stream: bytes, cuts: Sequence[int] = ()) -> list[bytes | str]:
    """Return the result of each piece of a stream, up to the text of the first error."""
    places = [0, *sorted(cut % (len(stream) + 1) for cut in cuts), len(stream)]
    opener, results = side.Opener(key), list[bytes | str]()
    try:
        for start, end in pairwise(places):
            results.append(opener.open(stream[start:end]))
    except RemoteProtocolError as error:
        results.append(str(error))
    return results


@given(KEYS, st.lists(KEYS, max_size=2), PAYLOADS)
def test_both_sides_make_the_same_seals(
    key: bytes, relays: list[bytes], payloads: list[bytes]
) -> None:
    """The Python side is `hashlib`, so this also checks the compiled BLAKE2b."""

    def seals(side: Side) -> list[bytes]:
        outer = None
        for one in relays:
            outer = side.Sealer(one, outer)
        sealer = side.Sealer(key, outer=outer)
        return [sealer.seal(memoryview(one)) + sealer.seal(one) for one in (b"", *payloads)]

    assert seals(PYTHON) == seals(compiled())


@given(KEYS, PAYLOADS, CUTS, DAMAGE)
def test_both_sides_open_a_stream_alike(
    key: bytes, payloads: list[bytes], cuts: list[int], damage: list[tuple[int, int]]
) -> None:
    stream = damaged(sealed(PYTHON, key, payloads), damage)

    assert opened(PYTHON, key, stream, cuts) == opened(compiled(), key, stream, cuts)


def test_no_changed_bit_of_a_record_passes(side: Side) -> None:
    record = sealed(side, KEY, [b"payload"])
    assert [b"payload"] == opened(side, KEY, record)

    for bit in range(8 * len(record)):
        stream = damaged(record, [(bit // 8, record[bit // 8] ^ 1 << bit % 8)])
        (result,) = opened(side, KEY, stream)
        assert result == b"" or isinstance(result, str)  # A longer record is still incomplete.


@pytest.mark.parametrize("place", [0, LARGE_PAYLOAD_BYTES // 2, LARGE_PAYLOAD_BYTES - 1])
def test_a_changed_byte_of_a_large_record_is_refused(side: Side, place: int) -> None:
    record = damaged(sealed(side, KEY, [bytes(LARGE_PAYLOAD_BYTES)]), [(HEADER_BYTES + place, 1)])

    assert ["a record failed authentication"] == opened(side, KEY, record)


def test_the_digest_of_a_large_payload_does_not_pass_for_it(side: Side) -> None:
    """Anybody who reads the stream can compute that digest, and has the tag."""
    payload = bytes(LARGE_PAYLOAD_BYTES)
    tag, digest = side.Sealer(KEY).seal(payload)[4:], blake3(payload).digest()

    forged = len(digest).to_bytes(4, "big") + tag + digest

    assert ["a record failed authentication"] == opened(side, KEY, forged)


@pytest.mark.parametrize("size", [0, PAYLOAD_BYTES_MAX + 1, 2**31, 2**32 - 1])
def test_a_bad_length_is_refused_with_its_header(side: Side, size: int) -> None:
    header = size.to_bytes(4, "big").ljust(HEADER_BYTES, b"\0")

    results = opened(side, KEY, header, [HEADER_BYTES - 1])

    assert [b"", f"a record of {size} bytes in an authenticated stream"] == results


def test_the_largest_record_opens_in_pieces(side: Side) -> None:
    payload = Random(1).randbytes(PAYLOAD_BYTES_MAX)

    results = opened(side, KEY, sealed(PYTHON, KEY, [payload, b"next"]), [1, 30, 70_000, -2])

    assert [b"", b"", b"", payload, b"next"] == results


@pytest.mark.parametrize(("limit", "left"), [(10, 0), (9, 14)])
def test_a_frame_may_be_as_long_as_the_limit(side: Side, limit: int, left: int) -> None:
    assert left == side.cut_frames(encode_frame(1, 2, b"x"), limit, [])


@given(FRAMES, DAMAGE, st.integers(0, 30), st.sampled_from([0, 9, 20, 2**32 - 1]))
def test_both_sides_cut_the_same_frames(
    frames: list[Frame], damage: list[tuple[int, int]], missing: int, limit: int
) -> None:
    stream = damaged(b"".join(encode_frame(*frame) for frame in frames), damage)
    stream = stream[: max(0, len(stream) - missing)]

    def cut(side: Side) -> tuple[int, list[Frame]]:
        found: list[Frame] = []
        return side.cut_frames(stream, limit, found), found

    assert cut(PYTHON) == cut(compiled())


@pytest.mark.parametrize(
    "misuse",
    [
        lambda core: core.Sealer(bytes(65)),
        lambda core: core.Opener(bytes(65)),
        lambda core: core.Sealer(KEY, core.Opener(KEY)),
        lambda core: core.Sealer(KEY).seal("text"),
        lambda core: core.Opener(KEY).open(None),
        lambda core: core.cut_frames(None, 9, []),
        lambda core: core.cut_frames(b"", -1, []),
        lambda core: core.cut_frames(b"", 9, None),
    ],
)
def test_the_compiled_side_refuses_wrong_arguments(misuse: Callable[[Side], object]) -> None:
    core = compiled()

    with pytest.raises((TypeError, ValueError, OverflowError)):
        misuse(core)


def test_seals_and_frames_leak_nothing() -> None:
    core, frames = compiled(), encode_frame(2, 2**40, b"body") * 2
    large = bytes(LARGE_PAYLOAD_BYTES)
    stream, outer = sealed(core, KEY, [frames, large, frames]), core.Sealer(KEY)

    def use() -> None:
        core.Sealer(KEY, outer).seal(frames)
        core.Sealer(KEY, outer).seal(large)
        core.cut_frames(frames, 100, [])
        opened(core, KEY, stream[:-1], [5, 10, 70])
        opener = core.Opener(b"another key")
        opener.open(stream[:5])
        with suppress(RemoteProtocolError):
            opener.open(stream[5:])

    assert_no_leak(use, frames, large, blake3, outer, core.Sealer, core.Opener, RemoteProtocolError)
