"""Records of a journal that are torn or damaged."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.durable.host.frames import FRAME_BYTES_MAX, HEAD_BYTES, Frames, frame

MARK = b"\x01mark..\x02"
RECORDS = [b"one", b"", b"three" * 40, b"4"]


def cut(data: bytes, sizes: list[int]) -> list[bytes | None]:
    """Return what is found in `data` when it is read in pieces of these sizes."""
    frames, found = Frames(MARK), list[bytes | None]()
    for size in [*sizes, len(data)]:
        found += frames.cut(data[:size])
        data = data[size:]
    return found


@given(st.lists(st.integers(0, 60)))
def test_records_are_found_however_the_file_is_read(sizes: list[int]) -> None:
    assert cut(b"".join(frame(MARK, one) for one in RECORDS), sizes) == RECORDS


@given(st.integers(0, 2**32), st.lists(st.integers(0, 60)))
def test_torn_records_are_skipped(seed: int, sizes: list[int]) -> None:
    """Wherever their writers were killed, and they are no damage."""
    rng, data = Random(seed), b""
    for record in RECORDS:
        torn = frame(MARK, rng.randbytes(rng.randrange(80)) + b"!")
        data += torn[: rng.randrange(len(torn))] + frame(MARK, record)
    assert cut(data, sizes) == RECORDS


@pytest.mark.parametrize("missing", range(1, len(MARK)))
def test_a_torn_record_that_the_next_mark_completes_hides_no_other(missing: int) -> None:
    torn = b"torn" + MARK[:missing]
    data = frame(MARK, torn)[:-missing] + frame(MARK, b"next")

    for size in range(len(data)):
        assert [torn, b"next"] == cut(data, [size])


@given(st.integers(0, 2**32))
def test_a_changed_byte_loses_one_record_and_is_noticed_unless_it_looks_torn(seed: int) -> None:
    """A changed mark or length looks like a torn record."""
    rng, frames = Random(seed), [bytearray(frame(MARK, one)) for one in RECORDS]
    victim = rng.randrange(3)
    at = rng.randrange(len(frames[victim]))
    frames[victim][at] ^= 1 << rng.randrange(8)
    found = cut(b"".join(frames), [])
    if None not in found:
        assert at < HEAD_BYTES - 4
        found.insert(victim, None)
    assert found == [one if number != victim else None for number, one in enumerate(RECORDS)]


def test_a_length_beyond_the_limit_is_not_waited_for() -> None:
    data = frame(MARK, b"x").replace(b"\0\0\0\1", (FRAME_BYTES_MAX + 1).to_bytes(4, "big"), 1)
    assert cut(data + b"?" * 100, []) == []
    assert cut(data + frame(MARK, b"next"), []) == [b"next"]
