"""A reader of cells gets the published entry or nothing, whatever it sees of the writer's stores."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from cache.clock import FrozenClock
from cache.cluster.replication.entries import Entry
from cache.cluster.shared_reads.cells import (
    BYTES_PER_SLOT,
    LEASE,
    SIZE_MIN,
    SLOTS,
    TAG_SHIFT,
    TURNS,
    WORD,
    CellReader,
    CellWriter,
    name_prefix,
)


class Pair:
    """A writer with a lease of ten seconds, and a reader."""

    def __init__(self, size: int = SIZE_MIN) -> None:
        self.clock = FrozenClock()
        self.memory = bytearray(size)
        self.memory[0] = 1
        self.writer = CellWriter(self.memory, salt=7)
        self.writer.extend(10.0)
        self.reader = CellReader(self.memory, self.clock.monotonic)

    def put(self, key: bytes, value: bytes, name: str = "m", ends: float = math.inf) -> bool:
        return self.writer.publish(name, key, Entry(value, 5, 6, ends))

    def get(self, key: bytes, name: str = "m") -> bytes | None:
        fields = self.reader.read(name_prefix(name) + key)
        return None if fields is None else fields[0]


def test_an_entry_is_read_with_its_version_until_it_expires() -> None:
    pair = Pair()
    pair.put(b"k", b"v", ends=2.0)

    assert (b"v", 5, 6, 2.0) == pair.reader.read(name_prefix("m") + b"k")
    pair.clock.advance(2.0)
    assert pair.get(b"k") is None


def test_cells_are_valid_only_during_the_lease() -> None:
    pair = Pair()
    pair.put(b"k", b"v")

    pair.clock.advance(10.0)
    assert pair.get(b"k") is None
    pair.writer.extend(11.0)
    assert b"v" == pair.get(b"k")


def test_cells_die_with_their_owner_even_for_a_later_reader() -> None:
    pair = Pair()
    pair.put(b"k", b"v")

    pair.memory[3] |= 0x40  # FUTEX_OWNER_DIED

    assert pair.get(b"k") is None
    assert CellReader(pair.memory, pair.clock.monotonic).read(name_prefix("m") + b"k") is None


def test_a_renewed_lease_revives_no_cell_of_an_earlier_term() -> None:
    """A weakly ordered processor may show the new lease together with the old slots and cells."""
    pair = Pair()
    pair.put(b"k", b"v")
    rest = slice((LEASE + 1) * WORD, None)
    before = pair.memory[rest]

    pair.writer.clear()
    pair.writer.extend(20.0)
    pair.memory[rest] = before

    assert pair.get(b"k") is None


def test_a_batch_never_mixes_the_cells_before_and_after_a_write() -> None:
    pair = Pair()
    first, second = name_prefix("m") + b"a", name_prefix("m") + b"b"
    pair.put(b"a", b"old")
    pair.put(b"b", b"old")
    assert [b"old", b"old"] == pair.reader.read_all([first, second])

    def interrupted() -> Iterator[bytes]:
        yield first
        pair.writer.withdraw("m", b"a")
        pair.writer.withdraw("m", b"b")
        pair.put(b"b", b"new")
        yield second

    assert pair.reader.read_all(interrupted()) is None


def test_a_key_never_gets_the_cell_of_another_with_the_same_slot_and_tag() -> None:
    pair = Pair()
    keys: dict[tuple[int, int], bytes] = {}
    for key in (b"%d" % number for number in itertools.count()):
        hashed = xxh3_64_intdigest(name_prefix("m") + key, 7)
        place = (hashed % (SIZE_MIN // BYTES_PER_SLOT), hashed >> TAG_SHIFT)
        if (twin := keys.setdefault(place, key)) != key:
            break

    pair.put(twin, b"v")

    assert (b"v", None) == (pair.get(twin), pair.get(key))


def test_any_damaged_byte_gives_the_value_or_nothing() -> None:
    """A torn cell is a mix of two writes, so some byte of it differs."""
    pair = Pair()
    empty = bytes(pair.memory)
    pair.put(b"k", b"value")
    changed = [at for at in range(SLOTS * WORD, SIZE_MIN) if pair.memory[at] != empty[at]]

    seen = []
    for at in changed:
        byte, pair.memory[at] = pair.memory[at], 0
        seen.append(pair.get(b"k"))
        pair.memory[at] = byte

    assert [None] * len(changed) == seen


def test_tombstones_and_large_values_are_not_published() -> None:
    pair = Pair()

    assert not pair.writer.publish("m", b"k", Entry(None, 1, 1, 5.0))
    assert not pair.put(b"k", bytes(SIZE_MIN // 64))


def test_nearly_all_keys_of_a_full_memory_are_found() -> None:
    pair, keys = Pair(1 << 18), [b"%d" % number for number in range(1400)]

    for key in keys:
        pair.put(key, bytes(100))

    assert 0 == pair.writer.overflows
    assert sum(pair.get(key) is not None for key in keys) >= 0.99 * len(keys)


def test_only_keys_that_do_not_fit_slow_the_publishing_down() -> None:
    rewritten, crowded = Pair(), Pair()

    for _ in range(200):
        assert rewritten.put(b"k", b"v")
        rewritten.writer.withdraw("m", b"k")
    published = [crowded.put(b"%d" % number, b"v") for number in range(200)]

    assert rewritten.writer.overflows
    assert 0 < sum(published[-10 * TURNS :]) <= 10


STEPS = st.tuples(
    st.sampled_from(["put", "put", "put", "withdraw", "clear"]),
    st.sampled_from(["a", "ab"]),
    st.sampled_from([b"", b"b", b"bc", b"c"]),
    st.binary(min_size=1, max_size=40),
)


@settings(max_examples=30)
@given(st.lists(STEPS, max_size=60))
def test_a_reader_sees_the_last_published_value_or_nothing(
    steps: list[tuple[str, str, bytes, bytes]],
) -> None:
    """The twin is a dictionary. The names are chosen so that map and key could be confused."""
    pair = Pair()
    twin: dict[tuple[str, bytes], bytes] = {}

    for step, name, key, value in steps:
        if step == "clear":
            pair.writer.clear()
            twin.clear()
        else:
            pair.writer.withdraw(name, key)
            twin.pop((name, key), None)
        if step == "put" and pair.put(key, value, name):
            twin[name, key] = value
            assert value == pair.get(key, name)

        for _, other_name, other, _ in steps[:8]:
            assert pair.get(other, other_name) in (None, twin.get((other_name, other)))
