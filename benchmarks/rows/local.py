"""`local://` and the decorator on it, beside the caches of one process. All sides expire entries."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import cachetools
import cashews

import cache
from benchmarks import inputs, work
from benchmarks.inputs import TTL
from benchmarks.row import Case, Row
from benchmarks.trials import AsyncCalls, Calls, wait

ENTRIES_MAX = 10_000


def ours(_: Case, entries_max: int = ENTRIES_MAX) -> cache.SyncCache[Any]:
    return cache.SyncCache.open("local://", max_entries=entries_max, ttl=TTL)


def ours_async(_: Case) -> Any:
    return cache.open("local://", max_entries=ENTRIES_MAX, ttl=TTL)


def on_cashews(_: Case) -> cashews.Cache:
    store = cashews.Cache()
    store.setup("mem://", size=ENTRIES_MAX)
    return store


class Locked:
    """A `TTLCache` that threads may share, as they may share ours."""

    def __init__(self, _: Case, entries_max: int = ENTRIES_MAX) -> None:
        self._entries, self._lock = cachetools.TTLCache(entries_max, TTL), threading.Lock()

    def get(self, key: str) -> Any:  # noqa: D102
        with self._lock:
            try:
                return self._entries[key]
            except KeyError:
                return None

    def set(self, key: str, value: object) -> None:  # noqa: D102
        with self._lock:
            self._entries[key] = value


def with_cachetools(_: Case) -> Callable[[Any], Any]:
    return cachetools.cached(cachetools.TTLCache(ENTRIES_MAX, TTL), lock=threading.Lock())


def copying(pack: Callable[[Any], Any], unpack: Callable[[Any], Any]) -> Callable[[Case], Any]:
    """Return cachetools with a copy for each caller."""

    def decorate(case: Case, function: Any) -> Any:
        packed = with_cachetools(case)(lambda key: pack(function(key)))
        return lambda key: unpack(packed(key))

    return lambda case: partial(decorate, case)


def get(store: Any, case: Case, *, kind: work.Kind = Calls) -> Calls:
    entries = {key: case.random.randbytes(100) for key in inputs.keys(case.random, case.size)}

    async def fill() -> None:
        for key, value in entries.items():
            store.set(key, value) if kind is Calls else await store.set(key, value)

    wait(fill())
    return kind(store.get, list(entries), lambda key, value: value == entries[key])


def set_(store: Any, case: Case, *, keys_for_each_place: int = 1) -> Calls:
    value, keys = (
        case.random.randbytes(100),
        inputs.keys(case.random, case.size * keys_for_each_place),
    )
    for key in keys[-case.size :]:
        store.set(key, b"")
    return Calls(lambda key: store.set(key, value), keys, lambda key, _: store.get(key) == value)


PLAIN = {"cachetools": with_cachetools}
COPYING = {
    "cachetools, pickle": copying(pickle.dumps, pickle.loads),
    "cachetools, deepcopy": copying(deepcopy, deepcopy),
}
entries = partial(Row, sizes=(1000, ENTRIES_MAX), unit="keys", hosts=0)
decorated = partial(Row, sizes=(1, 10), unit="lines", hosts=0)

ROWS = [
    entries("`get`", "blocking", ours=ours, peers={"cachetools": Locked}, work=get),
    entries("`set`", "blocking", ours=ours, peers={"cachetools": Locked}, work=set_),
    entries(
        "`set` that evicts",
        "blocking",
        ours=lambda case: ours(case, case.size),
        peers={"cachetools": lambda case: Locked(case, case.size)},
        work=partial(set_, keys_for_each_place=5),
    ),
    entries(
        "`get`",
        "async",
        ours=ours_async,
        peers={"cashews": on_cashews},
        work=partial(get, kind=AsyncCalls),
    ),
    *(
        decorated(
            feature,
            "`@cached`",
            ours=lambda case, copy=peers is COPYING: ours(case).cached(ttl=TTL, copy=copy),
            peers=peers,
            work=partial(calls, draw=draw),
        )
        for feature, calls, draw, peers in [
            ("hit of a dict", work.hit, inputs.order, COPYING),
            ("hit of a model", work.hit, inputs.model, COPYING),
            ("hit without a copy", work.hit, inputs.model, PLAIN),
            ("miss of a dict", work.miss, inputs.order, COPYING),
        ]
    ),
    *(
        decorated(
            feature,
            "async `@cached`",
            ours=lambda case: ours_async(case).cached(ttl=TTL),
            peers={"cashews": lambda case: on_cashews(case)(ttl=TTL, key="load:{key}")},
            work=partial(calls, draw=inputs.order, kind=AsyncCalls),
        )
        for feature, calls in [("hit of a dict", work.hit), ("miss of a dict", work.miss)]
    ),
]
