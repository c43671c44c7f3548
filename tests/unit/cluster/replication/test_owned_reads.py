"""Reads of one key, from the decoded values, the local replica or the owner."""

from __future__ import annotations

import asyncio
import inspect
import math
from ast import literal_eval
from typing import Any, Final

import pytest

from cache.cluster.partitions.stalls import Validity
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.owned_reads import Counts, OwnedReads
from cache.codec import decode_value, encode_value
from cache.errors import CodecError

LIMIT: Final = 64
"""Bytes of the largest value that is remembered."""


class Name(str):
    """A text that is not the one it is compared with."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return False

    __hash__ = str.__hash__


class Scene:
    """Fakes the dependencies of reads, and records the calls to them."""

    def __init__(self) -> None:
        self.recent: dict[str, Any] = {}  # Any: values
        self.recent_bytes_max = LIMIT
        self.validity = Validity(10.0)
        self.time = 0.0
        self.held: dict[object, object] = {}
        """Results of the underlying reads: an entry, bytes, None, an awaitable or an exception."""
        self.journal: list[tuple[object, ...]] = []
        self.counts = Counts()
        source: Any = self  # Any: the tests also pass keys of wrong types.
        self.reads: Any = OwnedReads(
            source, self.counts, lambda error: self.journal.append(error.args)
        )

    def now(self) -> float:
        return self.time

    def decode(self, raw: bytes) -> object:
        return decode_value(raw)

    def _find(self, *call: object) -> Any:  # Any: see `held`
        self.journal.append(call)
        found = self.held.get(call[1])
        if isinstance(found, Exception):
            raise found
        return found

    def look_up(self, key: object) -> Any:  # Any: see `held`
        found = self._find("look_up", key)
        return (0, repr(key).encode()) if inspect.isawaitable(found) else found

    def fetch(self, place: tuple[int, bytes], max_staleness: object) -> Any:  # Any: see `held`
        return self._find("fetch", literal_eval(place[1].decode()), max_staleness)

    def read_here(self, key: object) -> Any:  # Any: see `held`
        return self._find("read_here", key)

    def remember(self, key: str, entry: Entry, value: object) -> None:
        self.journal.append(("remember", key, entry, value))

    def counted(self) -> tuple[int, int]:
        return self.counts.hits, self.counts.misses


def entry_of(value: object) -> Entry:
    return Entry(encode_value(value), 1, 0, math.inf)


def test_what_is_remembered_is_read_without_asking() -> None:
    """One look, one clock, one count."""
    scene = Scene()
    scene.recent.update(ada=1, bob=(2, 5.0))

    assert [1, 2] == [scene.reads.read_here("ada", None), scene.reads.read_here("bob", None)]
    assert [1, 2] == [asyncio.run(scene.reads.get("ada")), asyncio.run(scene.reads.get("bob"))]
    assert ([], (4, 0)) == (scene.journal, scene.counted())


@pytest.mark.parametrize(("time", "key"), [(5.0, "bob"), (10.5, "ada"), (10.5, "bob")])
def test_what_has_ended_or_may_have_been_replaced_is_asked_for(time: float, key: str) -> None:
    """The instant itself is past the end of a value, and within the validity."""
    scene = Scene()
    scene.recent.update(ada=1, bob=(2, 5.0))
    scene.time = time

    assert "absent" == scene.reads.read_here(key, "absent")
    assert "absent" == asyncio.run(scene.reads.get(key, "absent", max_staleness=3))
    assert [("read_here", key), ("look_up", key)] == scene.journal
    assert (0, 1) == scene.counted()


def test_at_the_last_instant_of_its_validity_it_is_read() -> None:
    """The other side of that border."""
    scene = Scene()
    scene.recent.update(ada=1)
    scene.time = 10.0

    assert 1 == scene.reads.read_here("ada", None)


@pytest.mark.parametrize("key", [None, 1.5, ("ada",), b"ada", 7, Name("ada")])
def test_what_is_no_text_is_never_found_among_texts(key: object) -> None:
    """Nor refused before those were asked who say what is wrong with it."""
    scene = Scene()
    scene.recent.update(ada=1)
    scene.held[key] = CodecError("no key")

    with pytest.raises(CodecError, match="no key"):
        scene.reads.read_here(key, None)
    with pytest.raises(CodecError, match="no key"):
        asyncio.run(scene.reads.get(key))
    assert (0, 0) == scene.counted()


def test_what_waits_is_cancelled_with_its_caller() -> None:
    """A read is a coroutine function's coroutine: a task of its own, if one wants."""

    async def body() -> bool:
        scene = Scene()
        waiting = scene.held["ada"] = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(scene.reads.get("ada"))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return waiting.cancelled() and task.cancelled()

    assert inspect.iscoroutinefunction(OwnedReads.get)
    assert asyncio.run(body())


def test_a_read_that_is_not_awaited_can_be_closed() -> None:
    """Before it began, and while it waits."""
    scene = Scene()
    loop = asyncio.new_event_loop()
    scene.held["ada"] = loop.create_future()

    begun, unbegun = scene.reads.get("ada", max_staleness=3), scene.reads.get("ada")
    assert scene.held["ada"] is begun.send(None)
    begun.close()
    unbegun.close()
    loop.close()

    assert [("look_up", "ada"), ("fetch", "ada", 3)] == scene.journal
