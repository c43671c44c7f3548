"""`View`: a map as one `Cache` sees it, with the prefix of its namespace and its default time to live."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final

from cache.errors import CodecError, ConfigError
from cache.features.handle import Handle, ReadHere
from cache.features.requests import DIRECT, Requests
from cache.store.addresses import At
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.keys import Key, Ttl, check_plain_key, plain_text

_is_number: Final = re.compile("\x00-?[0-9]+").fullmatch


class View:
    """The keys of a map that begin with a prefix.

    The map sees the text and bytes keys of a namespace as "users:ann". An integer key becomes text: the
    prefix, NUL and its digits. A text key of exactly that form is refused.

    Args:
        handle: the map.
        ttl: the default time to live. With `DEFAULT`, that of the map's policy applies.
        names: those of the nested namespaces, outermost first.
        requests: how a load reaches the backend.
    """

    __slots__ = ("at", "handle", "names", "prefix", "requests", "ttl")

    def __init__(
        self,
        handle: Handle,
        ttl: Ttl = DEFAULT,
        names: tuple[str, ...] = (),
        requests: Requests = DIRECT,
    ) -> None:
        self.handle = handle
        try:
            self.ttl = None if isinstance(ttl, Default) else parse_ttl(ttl) or math.inf
            """The default as `seconds` returns it."""
        except ValueError as error:
            raise ConfigError(f"ttl: {error}") from error
        self.names = names
        self.prefix = prefix = "".join(f"{name}:" for name in names)
        self.requests = requests
        self.at: Callable[[Key], At] = handle.at
        """Returns the address of a key, or raises `CodecError`."""
        if prefix:
            self.at = lambda key: handle.at(_prefixed(prefix, key))

    def narrowed(self, name: str, ttl: Ttl) -> View:
        """Return the view of a namespace within this one."""
        if not isinstance(name, str) or not name:
            raise ConfigError(f"namespace {name!r}: needs a name, which is text and not empty")
        own = self._given_ttl() if isinstance(ttl, Default) else ttl
        return View(self.handle, own, (*self.names, plain_text(name)), self.requests)

    def reached_by(self, requests: Requests) -> View:
        """Return this view for a caller whose requests take another way."""
        return View(self.handle, self._given_ttl(), self.names, requests)

    def _given_ttl(self) -> Ttl:
        return DEFAULT if self.ttl is None else None if self.ttl == math.inf else self.ttl

    def seconds(self, ttl: Ttl) -> float | None:
        """Return a time to live in seconds, `math.inf` for none, or None for that of the map's policy."""
        if ttl is DEFAULT:
            return self.ttl
        if type(ttl) in (int, float) and 0 < ttl < 1e18:  # type: ignore[operator]  # a number
            return ttl  # type: ignore[return-value]
        return parse_ttl(ttl) or math.inf

    def outer(self, key: Key) -> Key:
        """Return the map's key for a key of this view."""
        return _prefixed(self.prefix, key) if self.prefix else key

    def inner(self, key: Key) -> Key:
        """Return this view's key for a key of the map that has the prefix."""
        if not self.prefix or isinstance(key, int):
            return key
        if isinstance(key, bytes):
            return key[len(self.prefix.encode()) :]
        name = key[len(self.prefix) :]
        return int(name[1:]) if _is_number(name) else name

    def reader(self, read: ReadHere) -> ReadHere:
        """Return a reader of the handle for the keys of this view."""
        if not (prefix := self.prefix):
            return read
        return lambda key, default=None: read(_prefixed(prefix, key), default)


def _prefixed(prefix: str, key: Key) -> Key:
    if type(key) is not str:
        key = check_plain_key(key)
    if isinstance(key, str):
        if key < "\x01" and _is_number(key):
            raise CodecError(
                f"key {key!r:.200}: in a namespace, NUL and digits stand for an integer; use that, or bytes"
            )
        return prefix + key
    return prefix.encode() + key if isinstance(key, bytes) else f"{prefix}\x00{key}"
