"""`get_or_set` of a map."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

from cache.api import V
from cache.errors import CacheError, CodecError
from cache.features.entries.reads import Reads
from cache.features.loads.cached_factory import is_counted, limit_of
from cache.features.loads.flights import Factory, Loaded, check_factory
from cache.features.loads.loader import Loader, Made
from cache.features.loads.operations import BeginLoad, BeginOwnLoad, Reserve, StoreReserved
from cache.store.addresses import At
from cache.values.durations import DEFAULT, Default
from cache.values.entries import ABSENT
from cache.values.keys import Key, Ttl, check_tags
from cache.values.sharing import check_reusable
from cache.values.unusable import LoadResult


class Loads(Reads[V]):
    """Runs one load of a key for all processes."""

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory`, then store and return the result.

        One caller among all processes runs `factory`. If its process dies, another caller takes over at once.
        If it takes over 30 seconds, one more caller runs it beside the first. If `factory` raises, callers in
        other processes get the same exception if its class is known and it holds plain data, and otherwise
        `LoaderError`. `Cache.get_or_set` has the arguments.
        """
        seconds, checked = self._seconds(ttl), check_tags(tags) if tags else ()
        limit = limit_of(factory)
        encoded = await limit(self._cached(key)) if min_ttl <= 0 else None
        value: Any = (self._counted if is_counted(factory) else self._decoded)(encoded, ABSENT)
        if value is not ABSENT:
            return value  # type: ignore[no-any-return]
        at = self._at(key)
        begin = BeginOwnLoad if await limit(self._find_database()) is None else BeginLoad

        async def make(blocks: bool) -> Made:
            if (row := await self._row_for_factory(at, seconds, checked)) is not None:
                return row
            made = check_factory(factory)()
            if inspect.isawaitable(made):
                if blocks:
                    getattr(made, "close", lambda: None)()
                    raise CacheError(
                        "a factory of a SyncCache must not be async; use the async cache for it"
                    )
                made = await made
            return self._made(
                key, made if isinstance(made, Loaded) else Loaded(made), seconds, checked
            )

        while value is ABSENT:
            loader = Loader(self._backend, at, key, limit)
            found = await loader.load(
                make, begin, tags=checked, min_ttl=min_ttl, unreadable=encoded
            )
            if isinstance(found, LoadResult):
                value = found.take(self._decode, min_ttl)
                # A load of a plain read has not decoded its row.
                value = self._decode(found.raw or b"") if value is ABSENT else value
            else:
                encoded = found
                value = self._decoded(encoded, ABSENT)
        return value  # type: ignore[no-any-return]

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        if await self._find_database() is not None:  # The value could hide a row.
            return None
        right = self._backend.random.getrandbits(63) | 1
        return await self._backend.run(Reserve(self._at(key), right, tags))

    async def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        at, encoded, seconds = self._at(key), self._encode(key, value), self._seconds(ttl)
        store = StoreReserved(at, reservation, 0, encoded, seconds, tags, stores=True)
        is_stored = await self._backend.run(store)
        self._sets += is_stored
        return is_stored

    async def _row_for_factory(
        self, at: At, seconds: float | None, tags: tuple[str, ...]
    ) -> Made | None:
        """Return the key's row in the map's database, or None if the factory is to run."""
        if (database := self._database) is None or not database.reads:
            return None
        row = await database.load(at, awaits_deletes=True)  # The factory could still read that row.
        if row.result is None:
            return None
        return Made(
            row.result, seconds if row.ttl is None else row.ttl, check_tags((*tags, *row.tags))
        )

    def _made(
        self, key: Key, loaded: Loaded[Any], seconds: float | None, tags: tuple[str, ...]
    ) -> Made:
        """Return a loaded value as later reads return it, or unchanged if it cannot be stored."""
        check_reusable(loaded.value)
        tags = loaded._tags_with(tags)
        try:
            encoded = self._encode(key, loaded.value)
            result = LoadResult(self._decode(encoded), encoded, is_unstored=not loaded.store)
        except CodecError as error:
            self._unusable.count_unstorable(error)
            result = LoadResult(loaded.value, None, error)
        self._sets += result.raw is not None and loaded.store
        return Made(
            result, seconds if isinstance(loaded.ttl, Default) else self._seconds(loaded.ttl), tags
        )
