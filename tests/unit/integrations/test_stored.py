"""Keys and pickles in the blocking backends. `tests/integration/others` runs their frameworks' suites."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Final
from uuid import UUID

import pytest
from dogpile.cache import make_region, register_backend

from cache import SyncCache
from cache.errors import WrongTypeError
from cache.integrations import cachelib, django, limits, stored

URL: Final = "local://?max_entries=78"


class Moved:
    """A class that a deploy removes."""


@pytest.fixture(autouse=True)
def _fresh_process() -> Iterator[None]:
    with SyncCache.shared(URL):
        yield
    stored.unusable_pickles.cache_clear()


def test_a_boolean_is_pickled_although_it_is_an_integer() -> None:
    assert b"pickled" == stored.pack(True, lambda _: b"pickled")


def test_django_misses_and_replaces_a_pickle_whose_class_is_gone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    django.Cache(URL, {}).set_many({"a": Moved(), "b": Moved(), "c": Moved(), "none": None})
    monkeypatch.delattr(sys.modules[__name__], "Moved")

    assert "default" == django.Cache(URL, {}).get("a", "default")
    assert {"none": None} == django.Cache(URL, {}).get_many(["b", "none", "absent"])
    assert [1, 1] == [django.Cache(URL, {}).get_or_set("c", value) for value in (1, 2)]
    assert 1 == caplog.text.count("cache.value_unreadable")


def test_cachelib_misses_a_pickle_whose_class_is_gone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Flask-Caching's `cache_none` would return None as a hit if `has` still found the key."""
    backend = cachelib.Cache(URL)
    backend.set_many({"a": Moved(), "b": Moved(), "c": "text"})
    monkeypatch.delattr(sys.modules[__name__], "Moved")

    assert (None, False) == (backend.get("a"), backend.has("a"))
    assert [None, "text"] == backend.get_many("b", "c")
    assert 1 == caplog.text.count("cache.value_unreadable")


def test_cachelib_misses_a_damaged_pickle() -> None:
    """The serializer of cachelib returns None for it, which would be a hit."""
    SyncCache.shared(URL).set("cachelib:a", b"damaged")
    backend = cachelib.Cache(URL)

    assert (None, False) == (backend.get("a"), backend.has("a"))
    assert 1 == stored.unusable_pickles().unreadable


def test_a_write_during_a_failed_unpickling_stays() -> None:
    """Unpickling may import modules, which leaves other workers time to replace the value."""
    shared = SyncCache.shared(URL)
    shared.set("session", b"old")

    def loads(_: bytes) -> object:
        shared.set("session", b"new")
        raise ImportError

    assert "default" == stored.read(shared, "session", loads, "default")
    assert b"new" == shared.get("session")


def test_dogpile_misses_and_replaces_a_pickle_whose_class_is_gone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    register_backend("cachegrid", "cache.integrations.dogpile", "Backend")  # type: ignore[no-untyped-call]  # no types
    region = make_region().configure("cachegrid", arguments={"url": URL})
    region.set("a", Moved())
    monkeypatch.delattr(sys.modules[__name__], "Moved")

    assert 1 == region.get_or_create("a", lambda: 1) == region.get("a")
    assert 1 == caplog.text.count("cache.value_unreadable")


def test_cachelib_formats_keys_as_its_redis_backend_does() -> None:
    backend, uuid = cachelib.Cache(URL), UUID(int=1)

    assert [5, uuid] == backend.set_many({5: 1, uuid: "text"})
    assert (1, 2, False) == (backend.get("5"), backend.inc(5), backend.add(5, 0))
    assert [2, "text", "text"] == backend.get_many(5, uuid, str(uuid))
    assert (True, "text", True) == (backend.has(uuid), backend.get(uuid), backend.delete(uuid))
    assert ([5], False) == (backend.delete_many(5), backend.has("5"))


def test_an_increment_of_a_pickled_value_does_not_blame_bytes() -> None:
    pages, sessions = django.Cache(URL, {}), cachelib.Cache(URL)
    pages.set("price", 1.5)
    sessions.set("price", 1.5)

    for increment in (pages.incr, sessions.inc):
        with pytest.raises(WrongTypeError, match="not a float"):
            increment("price")


def test_a_sliding_window_of_limits_denies_the_loser_of_a_race(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Half of the previous window's two hits still count, so a limit of two leaves one hit."""
    monkeypatch.setattr(limits, "time", SimpleNamespace(time=lambda: 90.0))
    storage, rival = limits.Storage(f"cachegrid+{URL}"), limits.Storage(f"cachegrid+{URL}")
    previous, current = storage.sliding_window_keys("ada", 60, 90.0)
    storage.incr(previous, 120, 2)

    def incr_after_rival(key: str, expiry: int, amount: int) -> int:
        if amount > 0:
            assert rival.acquire_sliding_window_entry("ada", 2, 60)
        return rival.incr(key, expiry, amount)

    monkeypatch.setattr(storage, "incr", incr_after_rival)

    assert not storage.acquire_sliding_window_entry("ada", 2, 60)
    assert 1 == storage.get(current)
