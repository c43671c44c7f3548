"""The operations on entries, as commands. Pure: each gives a call, and says what its reply means.

Every write is one script, which also revokes a running load of the key and updates its tag records.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgpack

from cache.backends.redis import scripts
from cache.backends.redis.layout import KeyLayout, milliseconds, seconds_left
from cache.backends.redis.routing import Call
from cache.backends.redis.scripts import Script
from cache.backends.redis.server import Reply, Word
from cache.errors import CodecError, WrongTypeError
from cache.features.backend import lacking
from cache.features.entries.operations import (
    DropEntry,
    Edits,
    Get,
    Increment,
    Put,
    PutIf,
    Removals,
    Remove,
    Touch,
)
from cache.store.addresses import At
from cache.store.rows import Entry
from cache.values.codec import untagged, with_tags
from cache.values.keys import INT64_MAX, INT64_MIN

Translated = tuple[Call, Callable[[Reply], Any]]  # Any: the operation's result


def script_call(layout: KeyLayout, at: At, script: Script, *arguments: Word) -> Call:
    """Return the call of a script on a key and its lease."""
    return at[2], ("EVALSHA", script.digest, 2, *layout.names(at), *arguments)


def payload(value: bytes, tags: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Return the tags as scripts take them, and the value as the server keeps it."""
    return (msgpack.packb(tags), with_tags(value, tags)) if tags else (b"", value)


def without_tags(stored: bytes) -> bytes:
    """Return a value as operations carry it. One that is damaged stays so, and is unreadable."""
    try:
        return untagged(stored)
    except CodecError:
        return stored


def _on_all(layout: KeyLayout, places: Sequence[At], script: Script, *arguments: Word) -> Call:
    names = [name for at in places for name in layout.names(at)[:2]]
    bucket = places[0][2]
    return bucket, ("EVALSHA", script.digest, len(names), *names, layout.bases[bucket], *arguments)


def _get(layout: KeyLayout, get: Get) -> Translated:
    def result(reply: Reply) -> tuple[Entry | None, float]:
        if reply is None:
            return None, 0.0
        left = seconds_left(reply[1])  # The time is 0, so that only the server's clock counts.
        return Entry(0, get.at[1], without_tags(reply[0]), left, left, 0, None), 0.0

    return script_call(layout, get.at, scripts.ENTRY), result


def _put(layout: KeyLayout, put: Put) -> Translated:
    if put.ttl is not None and put.ttl <= 0:  # Its `expire_at` has passed.
        return script_call(layout, put.at, scripts.DELETE), bool
    words = milliseconds(put.ttl), *payload(put.value, put.tags)
    return script_call(layout, put.at, scripts.STORE, *words), bool


def _put_all(layout: KeyLayout, edits: Edits) -> Translated:
    puts = [one for one in edits.operations if isinstance(one, Put)]
    words = (
        word for one in puts for word in (milliseconds(one.ttl), *payload(one.value, one.tags))
    )
    return _on_all(layout, edits.others(), scripts.STORE, *words), lambda _: [True] * len(puts)


def _put_if(layout: KeyLayout, put: PutIf) -> Translated:
    if put.condition in ("version", "equal"):
        feature = "set(if_version=…)" if put.condition == "version" else "compare_and_set"
        raise lacking("Redis", feature)
    ttl = 0 if put.ttl is not None and put.ttl <= 0 else milliseconds(put.ttl)
    words = (
        put.condition,
        int(put.keep_ttl),
        ttl,
        *payload(put.value, put.tags),
        put.expected or b"",
    )

    def result(reply: Reply) -> tuple[bool, bytes | None]:
        return bool(reply[0]), without_tags(reply[1]) if reply[1:] not in ([], [None]) else None

    return script_call(layout, put.at, scripts.STORE_IF, *words), result


def _remove(layout: KeyLayout, remove: Remove) -> Translated:
    if remove.returns_value:
        return script_call(layout, remove.at, scripts.POP), lambda held: held and without_tags(held)
    return script_call(layout, remove.at, scripts.DELETE), lambda was: b"" if was[0] else None


def _remove_all(layout: KeyLayout, removals: Removals) -> Translated:
    call = _on_all(layout, removals.others(), scripts.DELETE)
    return call, lambda each: [b"" if was else None for was in each]


def _forget(layout: KeyLayout, forget: DropEntry) -> Translated:
    if forget.keeps_load:
        return script_call(layout, forget.at, scripts.DROP), bool
    return script_call(layout, forget.at, scripts.DELETE), lambda was: bool(was[0])


def _touch(layout: KeyLayout, touch: Touch) -> Translated:
    return script_call(layout, touch.at, scripts.TOUCH, milliseconds(touch.ttl)), bool


def _increment(layout: KeyLayout, increment: Increment) -> Translated:
    delta, initial = increment.delta, increment.initial
    for name, number in (("delta", delta), ("initial", initial or 0)):
        if isinstance(number, float):
            raise WrongTypeError(f"{name}={number!r}: on Redis, incr needs whole numbers")
        if not INT64_MIN <= number <= INT64_MAX:
            raise WrongTypeError(f"{name}={number}: incr would leave 64 bits; nothing changed")
    words = int(delta), "" if initial is None else int(initial), milliseconds(increment.ttl)
    call = script_call(layout, increment.at, scripts.INCREMENT, *words)
    return call, lambda total: None if total is None else int(total)


TRANSLATIONS: Final[
    Mapping[type, Callable[[KeyLayout, Any], Translated]]
] = {  # Any: the key's class
    Get: _get,
    Put: _put,
    Edits: _put_all,
    PutIf: _put_if,
    Remove: _remove,
    Removals: _remove_all,
    DropEntry: _forget,
    Touch: _touch,
    Increment: _increment,
}
