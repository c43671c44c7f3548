"""Both sides of `apply_plain` leave a replica exactly as `PartitionReplica.apply` does."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import count
from types import SimpleNamespace
from typing import Any, Final

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from cache.cluster.replication.digest import seed_of
from cache.cluster.replication.expiry import NO_END
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import Usage
from cache.store.policies import MapPolicy, Policies
from tests.twins import Side, assert_no_leak, compiled

Write = tuple[str, bytes, tuple[bytes | None, int, int, float]]

NUMBERS: Final = st.integers(0, 4) | st.sampled_from([2**63 - 1, 2**64 - 59, 2**64 - 1])
FIELDS: Final = st.tuples(
    st.sampled_from([None, b"", b"a", b"abc"]),
    NUMBERS,
    NUMBERS,
    st.sampled_from([1.0, 900.0, NO_END / 2, NO_END, math.inf]),
)
WRITES: Final = st.lists(
    st.tuples(st.sampled_from("mmmn"), st.sampled_from([b"sa", b"sb"]), FIELDS), max_size=12
)
KINDS: Final = ("plain", "listener", "view", "bookkeeping", "limit")


def replica_of(kind: str, events: list[object]) -> PartitionReplica:
    """Return a replica that reports the calls of its observers to `events`."""

    def note(*arguments: object) -> None:
        events.append(arguments)

    policies = Policies({"m": MapPolicy(max_entries=9)} if kind == "bookkeeping" else {})
    usage = Usage(10**6 if kind == "limit" else None, policies)
    replica = PartitionReplica(tombstone_lifetime=60.0, usage=usage)
    observer: Any = SimpleNamespace(discard=note, changed=note, size_bytes=0)  # Any: a stub
    replica.recent = observer
    if kind == "listener":
        replica.listener = note
    elif kind == "view":
        replica.attach("m", observer)
    return replica


def try_plain(
    side: Side, replica: PartitionReplica, name: str, key: bytes, entry: object
) -> object:
    return side.apply_plain(replica, name, key, entry, seed_of(name), xxh3_64_intdigest)


def history(side: Side, kind: str, writes: Sequence[Write], *, is_plain: bool) -> list[object]:
    """Return the events, and the state of the replica after each write."""
    events: list[object] = []
    replica = replica_of(kind, events)
    for name, key, fields in writes:
        entry, held = side.Entry(*fields), replica.entry(name, key)
        if not is_plain or (before := try_plain(side, replica, name, key, entry)) is False:
            replica.apply(name, key, entry)
        else:
            assert before is held
        events += [replica.digest(), replica.entry_count, replica.value_count, replica.size_bytes]
        events += [replica._usage.bytes, replica._wheel.count, replica._wheel.peek(1000.0)]
        events += [[*replica.entries(name).items()]]
        events += [books.live for books in replica.bookkeeping.values()]
    return events


@pytest.mark.parametrize("kind", KINDS)
@given(WRITES)
def test_a_plain_write_has_the_effect_of_apply(side: Side, kind: str, writes: list[Write]) -> None:
    expected = history(side, kind, writes, is_plain=False)

    assert expected == history(side, kind, writes, is_plain=True)


@pytest.mark.parametrize("kind", KINDS)
def test_only_a_replica_that_nothing_observes_takes_plain_writes(side: Side, kind: str) -> None:
    events: list[object] = []
    replica = replica_of(kind, events)
    first, second, third = (side.Entry(b"v", hlc, 1, math.inf) for hlc in (1, 2, 3))
    replica.apply("m", b"sa", first)
    events.clear()

    results = [try_plain(side, replica, "m", *write) for write in ((b"sa", second), (b"sb", third))]

    assert ([first, None] if kind == "plain" else [False, False]) == results
    assert ([("m", b"sa", first)] if kind == "plain" else []) == events


@pytest.mark.parametrize("place", range(6))
def test_the_compiled_side_refuses_wrong_arguments(place: int) -> None:
    core, replica = compiled(), replica_of("plain", [])
    replica.apply("m", b"sa", core.Entry(b"v", 1, 1, math.inf))
    arguments = [replica, "m", b"sa", core.Entry(b"v", 2, 1, math.inf), 1, xxh3_64_intdigest]
    arguments[place] = []

    with pytest.raises((TypeError, AttributeError)):
        core.apply_plain(*arguments)


def test_plain_writes_leak_nothing() -> None:
    core, replica = compiled(), PartitionReplica(tombstone_lifetime=60.0)
    key, timestamps, value = b"sa" * 2, count(2**40), bytes(100)
    replica.apply("m", b"sb", core.Entry(b"v", 1, 1, math.inf))

    def use() -> None:
        for one in (value, value * 2, None):
            try_plain(core, replica, "m", key, core.Entry(one, next(timestamps), 1, 5.0))
        try_plain(core, replica, "m", key, core.Entry(value, 0, 1, 5.0))
        replica.restore("m", key, None)

    assert_no_leak(use, key, value, replica, replica._digest, replica._usage, replica.entries("m"))
