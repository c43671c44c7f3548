"""The twins that work on columns give the same results on both sides, and the C side survives any input."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

import cache.cluster.node  # noqa: F401  # It imports every module that defines a twin.
from cache.cluster.maps.messages import GetMany
from cache.cluster.partitions.table import key_hasher
from cache.cluster.replication.messages import CopyEntries
from cache.cluster.wire.encoding import decode_request, encode_message
from cache.codec import decode_value, encode_key
from cache.errors import CodecError, RemoteProtocolError
from tests.twins import PYTHON, Side, assert_no_leak, compiled

# Any: the arguments and results of twins, in this whole module.

HASHER: Final = key_hasher("m")
KEYS: Final = st.sampled_from([b"", b"sa", b"sb", b"s{a}b"]) | st.binary(max_size=20)
VALUES: Final = st.none() | st.binary(max_size=4) | st.sampled_from([b"\0", b"\0ab", b"\1\7"])
STAMPS: Final = st.sampled_from([0, 1, 2**63 - 1]) | st.integers(0, 2**63 - 1)
NUMBERS: Final = STAMPS | st.sampled_from([2**64 - 1, 2**64 - 59, 2**64 - 60])
TTLS: Final = st.sampled_from([-1.0, -0.5, 0.0, 5.0, 700.0, math.inf])
FIELDS: Final = st.tuples(VALUES, NUMBERS, NUMBERS, st.sampled_from([1.0, 5.0, 9.0, math.inf]))
HELD: Final = st.dictionaries(KEYS, FIELDS, max_size=6)
DAMAGE: Final = st.lists(st.tuples(st.integers(0, 999), st.integers(0, 255)), max_size=1)


def assert_alike(run: Callable[[Side], object]) -> None:
    """Compare the texts of the results, which also show order and types."""

    def outcome(side: Side) -> str:
        try:
            return repr(run(side))
        except (CodecError, IndexError, ValueError) as error:
            return type(error).__name__

    assert outcome(PYTHON) == outcome(compiled())


def held_by(side: Side, fields: dict[bytes, Any]) -> dict[bytes, Any]:
    return {key: side.Entry(*one) for key, one in fields.items()}


def received(message: Any, damage: list[tuple[int, int]]) -> Any:
    """Return the message as it arrives with some bytes changed, or unchanged if that is rejected."""
    body = bytearray(encode_message(message))
    for place, byte in damage:
        body[place % len(body)] = byte
    with suppress(RemoteProtocolError):
        if type(decoded := decode_request(bytes(body))) is type(message):
            return decoded
    return message


class Name(str):
    __slots__ = ()


TEXTS: Final = st.text(st.characters(exclude_categories=()) | st.sampled_from("a\0é\ud800"))


@given(st.lists(TEXTS) | st.lists(TEXTS | TEXTS.map(Name) | st.binary() | st.integers()))
def test_texts_are_encoded_like_single_keys(side: Side, keys: list[Any]) -> None:
    expected = None
    with suppress(CodecError):
        if all(type(key) is str for key in keys):
            expected = [encode_key(key) for key in keys]

    assert expected == side.encode_texts(keys)


@given(st.lists(KEYS), NUMBERS, st.integers(1, 9), st.sampled_from(["m", "resp:0"]), st.data())
def test_keys_go_to_the_same_owners(
    keys: list[bytes], seed: int, count: int, name: str, data: st.DataObject
) -> None:
    owners = data.draw(st.lists(st.sampled_from([None, "ann", "bob"]), min_size=8, max_size=9))

    def run(side: Side) -> object:
        partitions = side.partitions_of(keys, seed, count, key_hasher(name))
        return side.split_by_owner(owners, list(range(len(keys))), keys, partitions)

    assert_alike(run)


@given(st.dictionaries(st.text(max_size=2) | st.integers(), VALUES))
def test_values_are_measured_and_decoded_alike(encoded: dict[object, bytes | None]) -> None:
    keys, values = list(encoded), list(encoded.values())

    assert_alike(lambda side: side.total_size(values))
    assert_alike(lambda side: side.largest_size(values))
    assert_alike(lambda side: side.decode_items(keys, values, decode_value))


@given(HELD, st.lists(st.tuples(st.integers(-2, 4) | STAMPS, KEYS)), DAMAGE)
@pytest.mark.slow
def test_the_same_request_reads_the_same_values(
    fields: dict[bytes, Any], places: list[tuple[int, bytes]], damage: list[tuple[int, int]]
) -> None:
    """The repetitions span several of the blocks in which the C side works."""
    places = [*places, *[(2, key) for key in fields] * 20, *places]
    sent = GetMany("m", [one for one, _ in places], [key for _, key in places], False)
    request = received(sent, damage)

    def run(side: Side) -> object:
        served = SimpleNamespace(readable={"m": held_by(side, fields)})
        serving = [None, SimpleNamespace(readable={}), served]
        columns = (request.partitions, request.keys)
        return side.read_values(serving, request.map, *columns, 5.0, lambda *place: place)

    assert_alike(run)


@given(HELD, st.lists(KEYS), st.sampled_from([1, 30]))
def test_the_same_entries_give_the_same_columns(
    fields: dict[bytes, Any], others: list[bytes], times: int
) -> None:
    """The repetitions span several of the blocks in which the C side works."""
    keys = [*others, *fields] * times

    assert_alike(lambda side: side.columns_of(held_by(side, fields), keys))


@given(HELD, st.lists(st.tuples(KEYS, VALUES, STAMPS, STAMPS, TTLS), min_size=1), st.data())
def test_the_same_chunk_is_stored_alike(
    fields: dict[bytes, Any], rows: list[Any], data: st.DataObject
) -> None:
    keys, values, hlcs, origins, ttls = map(list, zip(*rows, strict=True))
    origins, ttls = (data.draw(st.sampled_from([one, one[:1]])) for one in (origins, ttls))
    sent = CopyEntries(1, 1, ["m"], [len(rows)], keys, values, hlcs, origins, ttls)
    chunk = received(sent, data.draw(DAMAGE))

    def run(side: Side) -> object:
        columns = (chunk.values, chunk.hlcs, chunk.origins, chunk.ttls)
        entries = side.entries_of(*columns, now=3.0, tombstone_lifetime=600.0)
        held = held_by(side, fields)
        skipped = side.store_new(held, chunk.keys, entries)
        return entries, skipped, held, side.summary_of(entries)

    assert_alike(run)


@given(HELD, NUMBERS)
def test_the_same_entries_have_the_same_digest(fields: dict[bytes, Any], seed: int) -> None:
    def run(side: Side) -> object:
        entries = list(held_by(side, fields).values())
        return side.sum_of_digests(list(fields), entries, seed, HASHER)

    assert_alike(run)


def valid_calls(core: Side) -> dict[str, list[Any]]:
    """Return valid arguments for each function. They reach every branch that creates an object."""
    keys, values, big = [b"sa", b"sb", b"sc"], [b"\0ab", None, b"\1\x91\7"], [2**40, 2**40, 2**41]
    entries = list(map(core.Entry, values, big, big, [9.0, 9.0, math.inf]))
    held = dict(zip(keys[:2], entries, strict=False))
    serving = [SimpleNamespace(readable={"m": held}), None]
    return {
        "encode_texts": [["ab", "é"]],
        "total_size": [values],
        "largest_size": [values],
        "decode_items": [keys, values, decode_value],
        "partitions_of": [keys, 2**60, 2**20, HASHER],
        "split_by_owner": [["ann", "bob"], keys, keys, [0, 0, 1]],
        "read_values": [serving, "m", [0, 1, 0], keys, 5.0, lambda *place: place],
        "columns_of": [held, keys],
        "entries_of": [values, big, big, [0.0, 5.0, -1.0]],
        "store_new": [dict(held), keys, entries],
        "summary_of": [entries],
        "sum_of_digests": [keys, entries, 2**60, HASHER],
    }


NAMES: Final = list(valid_calls(PYTHON))


def call(name: str, arguments: list[Any]) -> object:
    keywords = {"now": 3.0, "tombstone_lifetime": 6.0} if name == "entries_of" else {}
    return getattr(compiled(), name)(*arguments, **keywords)


def wrong_variants(argument: Any, wrong: object) -> list[object]:
    """Return `wrong`, and a container with `wrong` last, so that a function fails halfway."""
    if isinstance(argument, list):
        return [wrong, [*argument[:-1], wrong], argument[:-1]]
    if isinstance(argument, dict):
        return [wrong, argument | {b"sb": wrong}]
    return [wrong]


def try_wrong_arguments(name: str, arguments: list[Any], wrong: object) -> None:
    """Put `wrong` in every place. The function may raise, but not a `SystemError`, and must not crash."""
    attempts = [arguments[:-1], [*arguments, wrong]]
    for place, argument in enumerate(arguments):
        for variant in wrong_variants(argument, wrong):
            attempts += [[*arguments[:place], variant, *arguments[place + 1 :]]]
    for attempt in attempts:
        with suppress(
            ArithmeticError, AttributeError, CodecError, LookupError, TypeError, ValueError
        ):
            call(name, attempt)


ANYTHING: Final = st.recursive(
    st.none() | st.integers() | NUMBERS | st.floats() | KEYS | TEXTS | st.builds(object),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=4,
)


@given(ANYTHING)
def test_wrong_arguments_raise_instead_of_crashing(wrong: object) -> None:
    for name, arguments in valid_calls(compiled()).items():
        try_wrong_arguments(name, arguments, wrong)


@pytest.mark.parametrize("name", NAMES)
def test_neither_success_nor_failure_leaks(name: str) -> None:
    arguments, wrong = valid_calls(compiled())[name], object()
    items = [item for one in arguments if isinstance(one, list | dict) for item in one]
    items += [item for one in arguments if isinstance(one, dict) for item in one.values()]
    shared = (int, str, type(None))  # Other code changes the counts of these.
    watched = [one for one in (*arguments, *items, wrong) if not isinstance(one, shared)]

    assert_no_leak(lambda: call(name, arguments), *watched)
    assert_no_leak(lambda: try_wrong_arguments(name, arguments, wrong), *watched, calls=100)


def test_a_callback_may_empty_the_arguments() -> None:
    """The C side must hold its own references. AddressSanitizer would report a violation."""
    keys = [bytes(100) + b"%d" % number for number in range(3)]
    serving, partitions = [None] * 3, [0, 1, 2]

    def read(partition: int, key: bytes) -> bytes:
        for one in (keys, serving, partitions):
            one.clear()
        return key[100:]

    assert [b"0", b"1", b"2"] == compiled().read_values(serving, "m", partitions, keys, 0.0, read)


def test_a_callback_finds_no_list_with_empty_slots() -> None:
    """A memory profiler in another thread reads every list, and an empty slot crashes the process."""
    marker = bytes(100)

    def count_empty_slots(partition: int, key: bytes) -> object:
        lists = [one for one in gc.get_referrers(marker) if type(one) is list]
        return sum(len(one) - len(gc.get_referents(one)) for one in lists) if partition else marker

    assert [marker, 0] == compiled().read_values([], "m", [0, 1], [b"", b""], 0, count_empty_slots)
