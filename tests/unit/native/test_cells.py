"""Both sides of `CellReader` see the same cells, and the C side survives any content of the memory."""

from __future__ import annotations

import math
import mmap
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from cache.cluster.replication.entries import Entry
from cache.cluster.shared_reads import cells
from cache.cluster.shared_reads.cells import SIZE_MIN, WORD, CellWriter, name_prefix
from tests.twins import PYTHON, Side, assert_no_leak, compiled

SALT: Final = 2**63 + 7
KEYS: Final = [b"", *(b"%d" % number for number in range(24))]
NAMES: Final = [name_prefix("m") + key for key in KEYS]
WORDS: Final = st.integers(0, 2**64 - 1)
ENTRIES: Final = st.builds(
    Entry, st.binary(max_size=20), WORDS, WORDS, st.sampled_from([5.0, 6.0, math.inf])
)


def published(entries: dict[bytes, Entry]) -> tuple[bytearray, CellWriter]:
    """Return a memory with these entries and a lease of ten seconds, and its writer."""
    memory = bytearray(SIZE_MIN)
    memory[0] = 1
    writer = CellWriter(memory, SALT)
    writer.extend(10.0)
    for key, entry in entries.items():
        writer.publish("m", key, entry)
    return memory, writer


def lasting(*keys: bytes) -> dict[bytes, Entry]:
    return dict.fromkeys(keys, Entry(b"old", 2**40, 2**41, math.inf))


@given(
    st.dictionaries(st.sampled_from(KEYS), ENTRIES),
    st.lists(st.tuples(st.integers(0, 999), st.integers(0, 63)), max_size=3),
    st.sampled_from([0.0, 5.0, 9.999, 10.0]),
    st.booleans(),
)
def test_the_same_memory_gives_the_same_entries(
    entries: dict[bytes, Entry], flips: list[tuple[int, int]], now: float, is_later_term: bool
) -> None:
    """The flipped bits hit the mutex, the lease, slots and cells. No writer leaves a wild position."""
    memory, writer = published(entries)
    if is_later_term:
        writer.clear()
        for key, entry in list(entries.items())[::2]:
            writer.publish("m", key, entry)
    words = memoryview(memory).cast("Q")
    used = [at for at, word in enumerate(words) if word]
    for place, bit in flips:
        words[used[place % len(used)]] ^= 1 << bit
    ours, reference = (side.CellReader(memory, lambda: now) for side in (compiled(), PYTHON))

    for read, arguments in (("read", NAMES), ("read_all", [[], NAMES[:2], NAMES[1:2]])):
        for argument in arguments:
            expected = None
            with suppress(IndexError, ZeroDivisionError):
                expected = getattr(reference, read)(argument)
            assert expected == getattr(ours, read)(argument)


@given(st.integers(0, 40), st.integers(0, 2**24 - 1) | st.none(), st.integers(0, SIZE_MIN))
def test_a_forged_cell_is_never_read_beyond_its_end(
    kept: int, length: int | None, size: int
) -> None:
    """The checksum is valid, but the body may be too short, and the memory may end anywhere."""
    memory, _ = published(lasting(KEYS[1]))
    words = memoryview(memory).cast("Q")
    at = next(at for at in range(cells.SLOTS, len(words)) if words[at])
    position = words[at] & cells.POSITION_MASK
    body = (cells.HEAD.pack(math.inf, 0, 0, len(NAMES[1])) + NAMES[1])[:kept]
    memory[(position + 1) * WORD : (position + 1) * WORD + len(body)] = body
    words[position] = xxh3_64_intdigest(body, SALT)
    words[at] &= ~(cells.LENGTH_MASK << cells.LENGTH_SHIFT)
    words[at] |= (len(body) if length is None else length) << cells.LENGTH_SHIFT

    fields = compiled().CellReader(bytearray(memory[:size]), float).read(NAMES[1])

    assert fields in (None, (b"", 0, 0, math.inf))


def test_a_batch_is_a_miss_if_a_cell_was_published_meanwhile(side: Side) -> None:
    memory, writer = published(lasting(*KEYS[:2]))
    reader = side.CellReader(memory, float)

    def interrupted() -> Iterator[bytes]:
        yield NAMES[0]
        writer.withdraw("m", KEYS[1])
        writer.publish("m", KEYS[1], Entry(b"new", 1, 1, math.inf))
        yield NAMES[1]

    assert [b"old", b"old"] == reader.read_all(NAMES[:2])
    assert reader.read_all(interrupted()) is None


def test_the_memory_stays_mapped_exactly_as_long_as_its_reader(side: Side) -> None:
    memory = mmap.mmap(-1, SIZE_MIN)
    reader = side.CellReader(memory, float)

    with pytest.raises(BufferError):
        memory.close()
    del reader
    memory.close()


def test_neither_a_hit_nor_a_miss_nor_an_error_leaks() -> None:
    memory, _ = published(lasting(*KEYS[:2]))
    wrong = object()

    def now() -> float:
        return 1.0

    def use() -> None:
        for arguments in ((memory, now), (memory, wrong), (memory, object), (wrong, now), ()):
            for last in (NAMES[1], NAMES[2], wrong):
                with suppress(TypeError):
                    compiled().CellReader(*arguments).read(last)
                with suppress(TypeError):
                    compiled().CellReader(*arguments).read_all([NAMES[0], last])

    assert_no_leak(use, memory, now, wrong, xxh3_64_intdigest, *NAMES[:3], calls=100)
