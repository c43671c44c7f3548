"""`EntryFinder`: describes the entries of one store for an operator, and searches their keys.

Looking at an entry counts as no read. Its value is returned only on request.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypedDict

import msgspec

from cache.cluster.ids import Address
from cache.cluster.monitoring.census import Run
from cache.cluster.monitoring.status import NUMBER_MAX, Count, Seconds
from cache.cluster.monitoring.words import shown
from cache.errors import CacheError, CodecError, RemoteProtocolError
from cache.features.entries.options import format_version
from cache.store.operation import Operation
from cache.store.rows import VERSIONS_PER_SECOND, Rows
from cache.store.store import Store
from cache.values.codec import decode_key, decode_value, encode_key, is_collection

FOUND_MAX: Final = 20
"""Entries that a search shows. A host returns one more, which tells that there are others."""

PAGE: Final = 2000
KEYS_PER_REQUEST: Final = 20_000
"""Keys that one operation looks at, and one request. A member serves nothing else meanwhile."""

VALUE_BYTES_MAX: Final = 1 << 20

Cursor = tuple[str, int, int]
"""A map, the index of one of its parts, and the `after` in that."""


class EntryFacts(TypedDict):
    """An entry. The fields after `present` are empty for an absent key."""

    present: bool
    bytes: Count | None
    version: str | None
    age: Seconds | None
    ttl: Seconds | None
    tags: list[str]
    value: str | None


class KeyPlace(TypedDict):
    """The members that have a key."""

    partition: Count
    epoch: Count
    owner: str | None
    address: Address | None
    copies: list[str]


class KeyStatus(EntryFacts, KeyPlace):
    """`inspect("explain:<map>:<hex key>")`."""


class KeySearch(msgspec.Struct, frozen=True):
    """The JSON in `inspect("entries:…")`."""

    text: str
    map: str | None = None
    with_values: bool = False
    cursor: Cursor | None = None


class FoundKeys(TypedDict):
    """The best matches among the keys that one request has looked at, and where the next one goes on."""

    found: list[tuple[str, bytes, KeyStatus]]
    cursor: Cursor | None


@dataclass(frozen=True, slots=True)
class EntryFinder:
    """Reads the store of the member `name`. `place_of` takes a map and an encoded key."""

    name: str
    store: Store
    run: Run
    place_of: Callable[[str, bytes], KeyPlace]

    def explain(self, request: str) -> KeyStatus:
        """Describe the key in "<map>:<hex key>", without its value."""
        name, _, key = request.rpartition(":")
        try:
            return self._describe(name, bytes.fromhex(key), with_value=False)
        except ValueError as error:
            raise RemoteProtocolError(f"key {key!r} is not hexadecimal") from error

    def search(self, request: str, maps: Sequence[str]) -> FoundKeys:
        """Serve a `KeySearch` among the keys that this member owns."""
        try:
            search = msgspec.json.decode(request, type=KeySearch)
        except msgspec.MsgspecError as error:
            raise RemoteProtocolError(f"invalid search: {error}") from error
        names = sorted(name for name in maps if search.map in (None, name))
        matches, cursor = self._scan(search, names)
        best = sorted(matches, key=lambda one: rank_of(search.text, *one))[: FOUND_MAX + 1]
        if search.cursor is None:  # The whole key is found at once, however many there are.
            keys = map(encode_key, keys_written_as(search.text))
            best += [(name, key) for key in keys for name in names]
        found = [(*one, self._describe(*one, search.with_values)) for one in dict.fromkeys(best)]
        own = [one for one in found if one[2]["present"] and one[2]["owner"] == self.name]
        return {"found": own, "cursor": cursor}

    def _scan(
        self, search: KeySearch, names: list[str]
    ) -> tuple[list[tuple[str, bytes]], Cursor | None]:
        start, part, left = search.cursor or ("", 0, 0), search.text.lower(), KEYS_PER_REQUEST
        matches: list[tuple[str, bytes]] = []
        for name in names:
            for index, at in enumerate(self.store.layout.parts(name)):
                if (name, index) < start[:2]:
                    continue
                after: int | None = start[2] if (name, index) == start[:2] else 0
                while after is not None:
                    if left <= 0:
                        return matches, (name, index, after)
                    keys, after = self.run(_ListKeys(at, after))
                    left -= PAGE if after is not None else max(len(keys), PAGE // 100)
                    matches += [(name, key) for key in keys if part in _searched(key)]
        return matches, None

    def _describe(self, name: str, key: bytes, with_value: bool) -> KeyStatus:
        facts: EntryFacts = self.run(_Describe(self.store.layout.locate(name, key), with_value))
        return {**facts, **self.place_of(name, key)}


def rank_of(text: str, name: str, key: bytes) -> tuple[int, bytes, str]:
    """Order the matches of a search: 0 for the whole key, 1 for its beginning, and 2 for another part."""
    searched, part = _searched(key), text.lower()
    is_whole = searched == part or key_text(key) == text
    return 0 if is_whole else 1 if searched.startswith(part) else 2, key, name


def key_text(encoded: bytes) -> str:
    """Return a stored key for display."""
    try:
        return str(decode_key(encoded))
    except CodecError:
        return repr(encoded)


def keys_written_as(text: str) -> Iterator[str | int | bytes]:
    """Yield the keys that an operator may mean: "42" is also an integer, "ada" and "b'ada'" are bytes."""
    yield text
    if re.fullmatch(r"0|-?[1-9][0-9]{0,99}", text):
        yield int(text)
    yield text.encode()
    if literal := re.fullmatch(r"""b(['"])((?:[ -\[\]-~]|\\[\\'tnr]|\\x[0-9a-f]{2})*)\1""", text):
        yield literal[2].encode().decode("unicode_escape").encode("latin-1")


def _searched(key: bytes) -> str:
    return key[1:].decode(errors="replace").lower()


class _ListKeys(Operation[tuple[list[bytes], int | None]], frozen=True):
    after: int
    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[list[bytes], int | None]:
        return rows.keys(self.at[0], self.after, PAGE, b"", now)


class _Describe(Operation[EntryFacts], frozen=True):
    with_value: bool
    writes = False

    def apply(self, rows: Rows, now: float) -> EntryFacts:
        if (entry := rows.find(self.at)) is None or entry.deadline <= now:
            return EntryFacts(
                present=False, bytes=None, version=None, age=None, ttl=None, tags=[], value=None
            )
        size, value = rows.size_of(entry), None
        if self.with_value:
            whole = rows.get(self.at, now) if size <= VALUE_BYTES_MAX else None
            value = "(too large to show)" if whole is None else _value_text(whole.value)
        return {
            "present": True,
            "bytes": size,
            "version": format_version(entry.version),
            "age": max(0.0, now - entry.version / VERSIONS_PER_SECOND),
            "ttl": entry.expiry - now if entry.expiry < NUMBER_MAX else None,
            "tags": list(entry.tags),
            "value": value,
        }


def _value_text(encoded: bytes) -> str:
    try:
        return "(a collection)" if is_collection(encoded) else shown(decode_value(encoded))
    except CacheError:  # Nothing here runs a pickle.
        return "(only the application can read it)"
