"""The methods of a map that write by key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from cache.api import V
from cache.errors import CacheError
from cache.features.drivers import is_blocking
from cache.features.entries.numbers import check_numbers
from cache.features.entries.operations import (
    Condition,
    Edits,
    Forget,
    Increment,
    Put,
    PutIf,
    Removals,
    Remove,
    Touch,
)
from cache.features.entries.options import condition_of, seconds_until
from cache.features.entries.reads import Reads
from cache.features.failures import raise_failed
from cache.features.loads.loader import Source
from cache.values.codec import decode_key
from cache.values.durations import DEFAULT
from cache.values.keys import K, Key, Ttl, check_keys, check_tags

BATCH: Final = 256
BATCH_BYTES: Final = 1 << 20
"""The bounds of one transaction of `set_many` or `delete_many`, because other writers wait for it."""

Batch = list[Put | Remove]


class Writes(Reads[V]):
    """Writes of one key or many."""

    async def set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: str | None = None,
    ) -> bool:
        seconds = self._seconds(ttl)
        if expire_at is not None or keep_ttl:
            left = seconds_until(expire_at, self._backend.wall(), ttl=ttl, keep_ttl=keep_ttl)
            seconds = seconds if left is None else left
        if keep_ttl or if_absent or if_present or if_version is not None:
            condition = condition_of(
                if_absent=if_absent, if_present=if_present, if_version=if_version
            )
            return (await self._put_if(key, value, seconds, tags, *condition, keep_ttl=keep_ttl))[0]
        await self._edit(
            Put(self._at(key), self._encode(key, value), seconds, check_tags(tags) if tags else ())
        )
        self._sets += 1
        return True

    async def _put_if(
        self,
        key: Key,
        value: V,
        seconds: float | None,
        tags: Iterable[str],
        condition: Condition,
        expected: int | bytes | None = None,
        *,
        keep_ttl: bool = False,
    ) -> tuple[bool, bytes | None]:
        at, encoded = self._at(key), self._encode(key, value)
        outcome = await self._edit(
            PutIf(at, encoded, seconds, check_tags(tags), condition, expected, keep_ttl)
        )
        self._sets += outcome[0]
        return outcome

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        return (await self._put_if(key, value, self._seconds(ttl), tags, "absent"))[0]

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        return (await self._put_if(key, value, self._seconds(ttl), tags, "present"))[0]

    async def compare_and_set(
        self,
        key: Key,
        expected: V,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> bool:
        seconds_until(None, 0.0, ttl=ttl, keep_ttl=keep_ttl)
        seconds, encoded = self._seconds(ttl), self._encode(key, expected)
        return (await self._put_if(key, value, seconds, tags, "equal", encoded, keep_ttl=keep_ttl))[
            0
        ]

    async def get_and_set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> V | None:
        seconds_until(None, 0.0, ttl=ttl, keep_ttl=keep_ttl)
        _, before = await self._put_if(
            key, value, self._seconds(ttl), tags, "exchange", keep_ttl=keep_ttl
        )
        return self._decoded(before, None)  # type: ignore[no-any-return]

    async def delete(self, key: Key) -> bool:
        was_present = await self._edit(Remove(self._at(key))) is not None
        self._deletes += was_present
        return was_present

    async def pop(self, key: Key, default: Any = None) -> Any:  # Any: a value of the map
        encoded = await self._edit(Remove(self._at(key), returns_value=True))
        self._deletes += encoded is not None
        return self._decoded(encoded, default)

    async def _drop_cached(self, key: Key) -> None:
        await self._backend.run(Forget(self._at(key), keeps_load=True))

    async def _invalidate_cached(self, key: Key) -> bool:
        was_present = await self._backend.run(Forget(self._at(key)))
        self._deletes += was_present
        return was_present

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        touch = Touch(self._at(key), self._seconds(ttl))
        if await self._backend.run(touch):
            return True
        return (
            self._loads_rows and await self.exists(key) and (await self._backend.run(touch) or True)
        )

    async def persist(self, key: Key) -> bool:
        return await self.touch(key, None)

    async def incr(  # Any: an `int` for integers, and otherwise a `float`
        self, key: Key, delta: Any = 1, *, initial: Any = 0, ttl: Ttl = DEFAULT
    ) -> Any:
        """Add `delta` to a number and return the sum. An absent key starts at `initial`.

        An `int` delta requires an integer and returns an `int`. A `float` delta accepts any number and
        returns a `float`. `ttl` applies only to a new key.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the key holds another type, or the sum would overflow 64 bits.
        """
        if type(delta) is not int or type(initial) is not int:
            delta, initial = check_numbers(delta, initial)
        total = await self._edit(Increment(self._at(key), delta, initial, self._seconds(ttl)))
        if total is None:
            raise KeyError(key)
        self._sets += 1
        return total

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`, or none if one of them is invalid. Other callers may see some before the rest.

        Raises:
            RejectedError: no item was stored.
            BatchError: its `failed` names the keys that were not, or may not have been, stored.
        """
        seconds, checked = self._seconds(ttl), check_tags(tags)
        puts = [
            Put(self._at(key), self._encode(key, value), seconds, checked)
            for key, value in items.items()
        ]
        self._sets += len(await self._edit_all(puts, Edits))

    async def delete_many(self, keys: Iterable[K]) -> int:
        removals = [Remove(at) for at in dict.fromkeys(map(self._at, check_keys(keys)))]
        count = sum(one is not None for one in await self._edit_all(removals, Removals))
        self._deletes += count
        return count

    async def _edit_all(self, edits: Sequence[Put | Remove], kind: type[Edits]) -> list[Any]:
        """Run edits of distinct keys, and return their results in no particular order."""
        results: list[Any] = []  # Any: the results of the edits
        failed: list[tuple[Key, Exception]] = []
        database = await self._find_database()
        for number, batches in enumerate(_rounds(self._batches(edits, database))):
            if number:
                await is_blocking()
            for batch, outcomes in zip(
                batches, await self._edit_each(batches, kind, database), strict=True
            ):
                each = [outcomes] * len(batch) if isinstance(outcomes, CacheError) else outcomes
                for edit, outcome in zip(batch, each, strict=True):
                    if isinstance(outcome, Exception):
                        failed.append((decode_key(edit.at[1]), outcome))
                    else:
                        results.append(outcome)
        raise_failed(failed, len(edits), "keys")
        return results

    async def _edit_each(
        self, batches: list[Batch], kind: type[Edits], database: Source | None
    ) -> list[list[Any] | CacheError]:
        if database is None:
            # In a cluster, most batches have one edit, and that is faster by itself.
            operations: list[Any] = [kind(one[0].at, one) if one[1:] else one[0] for one in batches]
            return [
                one if isinstance(one, (list, CacheError)) else [one]
                for one in await self._backend.run_all(operations)
            ]
        outcomes: list[list[Any] | CacheError] = []
        for batch in batches:
            try:
                outcomes.append(await database.edit(batch))
            except CacheError as error:
                outcomes.append(error)
        return outcomes

    def _batches(self, edits: Sequence[Put | Remove], database: Source | None) -> Iterator[Batch]:
        open_: dict[int, Batch] = {}
        sizes: dict[int, int] = {}
        for edit in edits:
            part = self._backend.part_of(edit.at) if database is None else 0
            batch = open_.setdefault(part, [])
            batch.append(edit)
            sizes[part] = sizes.get(part, 0) + (len(edit.value) if isinstance(edit, Put) else 0)
            if len(batch) == BATCH or sizes[part] > BATCH_BYTES:
                del sizes[part]
                yield open_.pop(part)
        yield from open_.values()


def _rounds(batches: Iterable[Batch]) -> Iterator[list[Batch]]:
    """Group batches into rounds of about `BATCH` keys. Other tasks get a turn between two rounds."""
    found: list[Batch] = []
    count = 0
    for batch in batches:
        found.append(batch)
        if (count := count + len(batch)) >= BATCH:
            yield found
            found, count = [], 0
    if found:
        yield found
