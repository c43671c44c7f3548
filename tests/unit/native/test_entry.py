"""Both sides of `Entry` behave alike."""

from __future__ import annotations

import copy
import gc
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

import cache
from cache.cluster.replication.entries import Entry
from tests.twins import PYTHON, Side, assert_no_leak, compiled

NUMBERS = st.sampled_from([0, 1, 2**63, 2**64 - 1])
FIELDS = st.tuples(
    st.sampled_from([None, b"", b"a"]), NUMBERS, NUMBERS, st.sampled_from([-1.0, 0.5, math.inf])
)


def test_the_package_uses_the_side_that_it_reports() -> None:
    assert Entry is (compiled() if cache.accelerated else PYTHON).Entry


@given(FIELDS, FIELDS)
def test_an_entry_is_its_fields(
    side: Side, one: tuple[object, ...], other: tuple[object, ...]
) -> None:
    entry = side.Entry(*one)

    assert one == (entry.value, entry.hlc, entry.origin, entry.expires_at)
    assert one[1:3] == entry.version
    assert repr(PYTHON.Entry(*one)) == repr(entry)
    assert (one == other, one != other) == (
        entry == side.Entry(*other),
        entry != side.Entry(*other),
    )
    assert {entry} == {copy.copy(entry)}
    assert entry != one


def test_an_entry_is_frozen_and_unknown_to_the_collector(side: Side) -> None:
    entry = side.Entry(b"a", 1, 2, 3.0)

    assert not gc.is_tracked(entry)
    with pytest.raises(AttributeError):
        entry.value = b"b"


@pytest.mark.parametrize(
    "fields",
    [(), ("a", 1, 2, 3.0), (b"", -1, 2, 3.0), (b"", 1, 2**64, 3.0), (b"", 1, 2, None)],
)
def test_the_compiled_entry_refuses_fields_that_it_cannot_hold(fields: tuple[object, ...]) -> None:
    with pytest.raises((TypeError, OverflowError)):
        compiled().Entry(*fields)


def test_entries_leak_nothing() -> None:
    make, value = compiled().Entry, bytes(100)

    def use() -> object:
        entry = make(value, 2**60, 2**40, 0.5)
        return entry.version, repr(entry), entry == copy.copy(entry), hash(entry)

    assert_no_leak(use, value, make)
