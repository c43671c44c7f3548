"""The work that several families give to their sides, which all have the methods of our cache."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from random import Random
from typing import Any

import apsw

from benchmarks import inputs
from benchmarks.inputs import TTL
from benchmarks.row import Case
from benchmarks.trials import AsyncCalls, Calls, wait

Draw = Callable[[Random, int], Any]
"""Returns a value of some size."""

Kind = Callable[..., Calls]
"""`Calls` or `AsyncCalls`."""

CONCURRENT = functools.partial(AsyncCalls, in_flight=64)


def filled(store: Any, case: Case, draw: Draw, size: int) -> dict[str, Any]:
    """Store and return 1,000 entries. Large ones take 40 MB, which is more than a process remembers."""
    keys = inputs.keys(case.random, min(1000, 40_000_000 // size))
    entries = {key: draw(case.random, size) for key in keys}
    wait(store.set_many(entries, ttl=TTL))
    return entries


def get(store: Any, case: Case, *, draw: Draw = Random.randbytes, kind: Kind = Calls) -> Calls:
    entries = filled(store, case, draw, case.size)
    for key in entries:
        wait(store.get(key))
    return kind(store.get, list(entries), lambda key, value: value == entries[key])


def set_(store: Any, case: Case, *, draw: Draw = Random.randbytes, kind: Kind = Calls) -> Calls:
    """Each write changes its value, because SQLite skips the pages that stay the same."""
    keys = list(filled(store, case, draw, case.size))
    values = [draw(case.random, case.size) for _ in range(7)]

    async def is_stored(key: str, value: object) -> bool:
        return await store.get(key) == value

    return kind(
        lambda entry: store.set(entry[0], entry[1], ttl=TTL),
        zip(itertools.cycle(keys), itertools.cycle(values)),
        lambda entry, _: store.get(entry[0]) == entry[1] if kind is Calls else is_stored(*entry),
    )


def commit(case: Case) -> Calls:
    """Change one short row of a SQLite file in memory, which is the least that a write to a store costs."""
    run = apsw.Connection(str(case.memory / "bare.sqlite")).cursor().execute
    run(
        "pragma journal_mode = wal; pragma synchronous = off; pragma wal_autocheckpoint = 64;"
        " create table bare (number int); insert into bare values (-1)"
    ).fetchall()
    return Calls(
        lambda number: run("update bare set number = ?", (number,)),
        itertools.count(),
        lambda number, _: run("select number from bare").get == number,
    )


def get_many(store: Any, case: Case) -> Calls:
    entries = filled(store, case, Random.randbytes, 100)
    batches = [case.random.sample(list(entries), case.size) for _ in range(100)]
    return Calls(store.get_many, batches, lambda keys, it: it == {k: entries[k] for k in keys})


def set_many(store: Any, case: Case) -> Calls:
    keys, random = list(filled(store, case, Random.randbytes, 100)), case.random
    batches = [
        {key: random.randbytes(100) for key in random.sample(keys, case.size)}
        for _ in range(5000 // case.size)
    ]
    return Calls(
        lambda batch: store.set_many(batch, ttl=TTL),
        batches,
        lambda batch, _: store.get_many(list(batch)) == batch,
    )


def incr(store: Any, case: Case, *, kind: Kind = Calls) -> Calls:
    """Count in turn on some keys, so that the number of a call gives its result."""
    keys, size = inputs.keys(case.random, case.size), case.size
    for key in keys:
        wait(store.incr(key))
    return kind(
        lambda number: store.incr(keys[number % size]),
        itertools.count(),
        lambda number, count: count == number // size + 2,
    )


def lock(store: Any, case: Case) -> Calls:
    """Take and free locks that nobody else wants."""

    def hold(key: str) -> bool:
        with store.lock(key):
            return True

    def excludes(key: str, _: object) -> bool:
        with store.lock(key):
            is_held = store.lock(key).locked()
        return is_held and not store.lock(key).locked()

    return Calls(hold, inputs.keys(case.random, case.size), excludes)


def hit(decorate: Callable[[Any], Any], case: Case, *, draw: Draw, kind: Kind = Calls) -> Calls:
    """Call a decorated function with 200 arguments that it has seen."""
    _RESULTS.update({key: draw(case.random, case.size) for key in inputs.keys(case.random, 200)})
    function = decorate(_loader(draw, kind))
    for key in [*_RESULTS] * 2:
        wait(function(key))
    return kind(function, [*_RESULTS], lambda key, it: it == _RESULTS[key] and len(_LOADS) == 200)


def miss(decorate: Callable[[Any], Any], case: Case, *, draw: Draw, kind: Kind = Calls) -> Calls:
    """Call a decorated function with new arguments."""
    _RESULTS[""] = result = draw(case.random, case.size)
    function = decorate(_loader(draw, kind))
    assert [wait(function("seen")) for _ in range(2)] == [result] * 2
    assert _LOADS == ["seen"], "the result was not stored"
    keys = map("product:{}".format, itertools.count(case.random.randrange(10**9)))
    return kind(function, keys, lambda key, it: it == result and _LOADS[-1] == key)


# `cached` makes no default key for a closure. Each side has its own process, and so its own state here.
_RESULTS: dict[str, Any] = {}
_LOADS: list[str] = []


def _load(key: str) -> Any:
    _LOADS.append(key)
    return _RESULTS.get(key) or _RESULTS[""]


async def _load_async(key: str) -> Any:
    return _load(key)


def _loader(draw: Draw, kind: Kind) -> Any:
    function = _load if kind is Calls else _load_async
    function.__annotations__["return"] = inputs.Order if draw is inputs.model else dict[str, Any]
    return function
