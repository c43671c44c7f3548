"""A backend for Django's `CACHES`, with the methods that django-redis adds to Django's."""

from __future__ import annotations

import functools
import math
import pickle
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Final, TypeVar, cast  # Django stores any value, and has no types.
from urllib.parse import parse_qsl

from asgiref.sync import sync_to_async
from django.apps import AppConfig
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import (
    DEFAULT_TIMEOUT,
    BaseCache,
    default_key_func,
    memcache_key_warnings,
)
from django.utils.module_loading import import_string

from cache.errors import ConfigError, IndeterminateError, RejectedError, WrongTypeError
from cache.features.loads import uncommitted
from cache.integrations.django_keys import clear_prefix, revoke_loads
from cache.integrations.django_settings import options_of, url_of
from cache.integrations.entry_lock import EntryLock
from cache.integrations.stored import add, incr, load, pack, read, read_many, store, store_many
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.servers import is_in_server
from cache.runtime.transactions import open_transactions
from cache.sync import SyncCache
from cache.values.durations import parse_ttl
from cache.values.entries import ABSENT
from cache.values.options import FLAG, SECONDS, or_none, read_options, split_url

logger = GuardedLogger(__name__)

Version = int | None
Method = TypeVar("Method", bound=Callable[..., Any])

OUTAGES: Final = (RejectedError, IndeterminateError)
"""The errors that `IGNORE_EXCEPTIONS` hides. Mistakes of the caller are not among them."""

READ_HERE: Final = {"ttl": or_none(SECONDS), "ignore_exceptions": FLAG}
MARK: Final = "CacheGridKeyMark"
"""Stands for a key, to show what a `KEY_FUNCTION` puts around it."""

DELETE_KEYS: Final = 1000
LOG_INTERVAL: Final = 60

PORTABLE_KEYS_MAX: Final = 16_384
_portable_keys: Final[set[str]] = set()
"""Recent keys about which Django has no warning. All backends share them, as each may serve one request."""


def _in_thread(name: str) -> Any:
    async def call(self: Cache, *args: object, **kwargs: object) -> object:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    return call


def _ignorable(fallback: Callable[[], object] = lambda: None) -> Callable[[Method], Method]:
    """Make a method return `fallback()` in an outage, if the backend has `IGNORE_EXCEPTIONS`."""

    def decorate(method: Method) -> Method:
        @functools.wraps(method)
        def call(self: Cache, *args: object, **kwargs: object) -> object:
            try:
                return method(self, *args, **kwargs)
            except OUTAGES as error:
                self._ignore(error)
                return fallback()

        return cast(Method, call)

    return decorate


class CacheGrid(AppConfig):
    """In `INSTALLED_APPS`, it opens the caches when a server loads the site, and not at the first request."""

    name, label, verbose_name = __name__, "cachegrid", "cachegrid"

    def ready(self) -> None:
        for alias, options in settings.CACHES.items() if is_in_server() else ():
            if issubclass(import_string(options["BACKEND"]), Cache):
                caches[alias]


class Cache(BaseCache):
    """Stores pickled values in the cache whose URL is `LOCATION`. `OPTIONS` override those of the URL.

    Inside `atomic`, `get_or_set` stores its value at the commit. Until then, the key is present for that
    transaction alone.
    """

    def __init__(self, location: str | Sequence[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        location, options = url_of(location), options_of(params.get("OPTIONS", {}))
        parts = split_url(location)
        given = dict(parse_qsl(parts.query)) | options
        own = {name: given[name] for name in READ_HERE if name in given}
        own = read_options(parts.scheme, "", own, READ_HERE)
        if "ttl" in own and not {"TIMEOUT", "timeout"} & params.keys():
            self.default_timeout = parse_ttl(own["ttl"])
        elif isinstance(
            timeout := params.get("TIMEOUT"), str | float | timedelta
        ) and timeout not in (0, "0"):
            # Django would cut a fraction, and take 300 seconds for all that is no number.
            self.default_timeout = parse_ttl(READ_HERE["ttl"].read("TIMEOUT", timeout))
        for_all = settings.configured and getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False)
        self._ignore_exceptions = own.get("ignore_exceptions", for_all)
        options.pop("ignore_exceptions", None)
        # Django constructs a backend for each thread, and under ASGI for each request.
        self._open = functools.partial(SyncCache.shared, location, blocking="allow", **options)
        self._opened: SyncCache[Any] | None = self._open()
        watch(self, Cache._forget_shared)

    @property
    def shared(self) -> SyncCache[Any]:
        """The cache behind this backend, for tags, `cached` and its other features."""
        if self._opened is None:
            self._opened = self._open()
        return self._opened

    def _forget_shared(self) -> None:
        """Let a forked child look its cache up again, because each worker of a test run has its own."""
        self._opened = None

    def validate_key(self, key: str) -> None:
        """Warn as Django does. Its check takes longer than a hit, so a key that has passed skips it."""
        if key in _portable_keys:
            return
        if any(memcache_key_warnings(key)):
            super().validate_key(key)
            return
        if len(_portable_keys) >= PORTABLE_KEYS_MAX:
            _portable_keys.clear()
        _portable_keys.add(key)

    def _ttl(self, timeout: Any) -> float | None:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if isinstance(timeout, timedelta):
            return timeout.total_seconds()
        return None if timeout is None else float(timeout)  # Django's Redis backend accepts "60".

    def _ignore(self, error: Exception) -> None:
        if not self._ignore_exceptions:
            raise error
        _log_ignored(type(error).__name__, int(time.monotonic() // LOG_INTERVAL))

    @contextmanager
    def _ignoring(self) -> Iterator[None]:
        try:
            yield
        except OUTAGES as error:
            self._ignore(error)

    def _uncommitted(self, name: str) -> uncommitted.UncommittedLoad | None:
        """Return the load of a key whose value waits for this thread's commit."""
        kept = uncommitted.kept_here(self.shared._view, name)
        return kept if kept and self.shared._run(kept.usable) else None

    def _uncommitted_value(self, name: str, default: object) -> Any:
        kept = self._uncommitted(name)
        if kept is None or kept.result is None:
            return default
        packed = kept.result.value
        return pickle.loads(packed) if isinstance(packed, bytes) else packed  # noqa: S301

    def get(self, key: str, default: object = None, version: Version = None) -> Any:
        name = self.make_and_validate_key(key, version)
        try:
            value = read(self.shared, name, pickle.loads, ABSENT)
            return self._uncommitted_value(name, default) if value is ABSENT else value
        except OUTAGES as error:
            self._ignore(error)
            return default

    @_ignorable(dict)
    def get_many(self, keys: Iterable[str], version: Version = None) -> dict[str, Any]:
        names = {self.make_and_validate_key(key, version): key for key in keys}
        found = read_many(self.shared, names, pickle.loads)
        for name in names.keys() - found.keys():
            if (value := self._uncommitted_value(name, ABSENT)) is not ABSENT:
                found[name] = value
        return {key: found[name] for name, key in names.items() if name in found}

    def get_or_set(
        self, key: str, default: object, timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> Any:
        if not callable(default) and not open_transactions():
            return super().get_or_set(key, default, timeout, version)
        if (value := self.get(key, ABSENT, version)) is not ABSENT:
            return value
        name, ttl = self.make_key(key, version), self._ttl(timeout)
        factory = default if callable(default) else lambda: default
        value = load(self.shared, name, factory, ttl, pickle.dumps, pickle.loads, self._ignoring)
        # A write during the load wins, as in Django's backends.
        return self.get(key, value, version)

    @_ignorable()
    def has_key(self, key: str, version: Version = None) -> bool:
        name = self.make_and_validate_key(key, version)
        return self.shared.exists(name) or self._uncommitted(name) is not None

    @_ignorable()
    def set(
        self,
        key: str,
        value: object,
        timeout: Any = DEFAULT_TIMEOUT,
        version: Version = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value: with `nx` only if the key is absent, and with `xx` only if it is present."""
        if nx and xx:
            raise ConfigError(
                "nx and xx: a key cannot be both absent and present; give one of them"
            )
        name, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)
        packed = pack(value, pickle.dumps)
        if nx:
            return not self._uncommitted(name) and add(self.shared, name, packed, ttl)
        if xx and ttl is not None and ttl <= 0:
            return self._delete(name)
        if xx and not self._uncommitted(name):
            return self.shared.replace(name, packed, ttl=ttl)
        store(self.shared, name, packed, ttl)
        return True

    @_ignorable()
    def set_many(
        self, data: Mapping[str, object], timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        name = self.make_and_validate_key
        items = {name(key, version): pack(value, pickle.dumps) for key, value in data.items()}
        store_many(self.shared, items, self._ttl(timeout))
        return []

    @_ignorable()
    def add(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> bool:
        name, packed = self.make_and_validate_key(key, version), pack(value, pickle.dumps)
        return not self._uncommitted(name) and add(self.shared, name, packed, self._ttl(timeout))

    @_ignorable()
    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: Version = None) -> bool:
        name, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)
        if ttl is not None and ttl <= 0:
            return self._delete(name)
        if (kept := self._uncommitted(name)) and kept.result:
            kept.keep(replace(kept.result, ttl=math.inf if ttl is None else ttl))
        return self.shared.touch(name, ttl) or kept is not None

    @_ignorable()
    def incr(
        self, key: str, delta: int = 1, version: Version = None, *, ignore_key_check: bool = False
    ) -> int:
        if isinstance(delta, float):
            raise WrongTypeError(f"delta={delta!r}: incr needs a whole number; nothing was changed")
        name, initial = self.make_and_validate_key(key, version), 0 if ignore_key_check else None
        try:
            return incr(self.shared, name, delta, initial=initial, ttl=None)
        except KeyError:
            raise ValueError(f"key {key!r} is absent; create it with add") from None
        except WrongTypeError:
            if (total := self._incr_long(name, delta)) is None:
                raise
            return total

    def _incr_long(self, name: str, delta: int) -> int | None:
        """Add to an integer beyond 64 bits, which is a pickle. Return None for any other value."""
        while entry := self.shared.get_entry(name):
            value = read(self.shared, name, pickle.loads)
            if type(value) is not int or type(delta) is not int:
                break
            total = pack(value + delta, pickle.dumps)
            if self.shared.set(name, total, if_version=entry.version, keep_ttl=True):
                return value + delta
        return None

    @_ignorable()
    def delete(self, key: str, version: Version = None) -> bool:
        return self._delete(self.make_and_validate_key(key, version))

    def _delete(self, name: str) -> bool:
        was_uncommitted = self._uncommitted(name) is not None
        return self.shared.delete(name) or was_uncommitted

    @_ignorable()
    def delete_many(self, keys: Iterable[str], version: Version = None) -> int | None:
        names = [self.make_and_validate_key(key, version) for key in keys]
        return self.shared.delete_many(names) if names else None

    @_ignorable()
    def clear(self) -> None:
        """Remove all versions of the keys with this `KEY_PREFIX`; with a `KEY_FUNCTION`, the whole map."""
        if self.key_func is default_key_func:
            caches = settings.CACHES.values() if settings.configured else ()
            others = [f"{one.get('KEY_PREFIX', '')}:" for one in caches]
            self.shared._run(
                clear_prefix, self.shared._view, f"{self.key_prefix}", self.version, others
            )
        else:  # Nothing tells which keys it has made, and a missed one would be a stale value.
            self.shared.clear()

    # The inherited `aincr` loses concurrent updates, `aget_or_set` loads in every caller, and the others
    # make one call for each key.
    aincr = _in_thread("incr")
    aget_or_set = _in_thread("get_or_set")
    aget_many = _in_thread("get_many")
    aset_many = _in_thread("set_many")
    adelete_many = _in_thread("delete_many")

    # -- what django-redis adds --------------------------------------------------------------

    def lock(self, key: str, version: Version = None, *args: Any, **options: Any) -> EntryLock:
        """Return the lock of `key`. `EntryLock` has the other arguments."""
        return EntryLock(self.shared, self.make_and_validate_key(key, version), *args, **options)

    def ttl(self, key: str, version: Version = None) -> int | None:
        """Return the seconds that `key` has left: 0 if it is absent, and None if it does not expire."""
        return self._left(key, version, 1)

    def pttl(self, key: str, version: Version = None) -> int | None:
        """Like `ttl`, in milliseconds."""
        return self._left(key, version, 1000)

    @_ignorable()
    def _left(self, key: str, version: Version, per_second: int) -> int | None:
        name = self.make_and_validate_key(key, version)
        seconds = self.shared.ttl(name) or 0.0
        if not seconds and (kept := self._uncommitted(name)):
            seconds = kept.ttl_left() or 0.0
        return None if seconds == math.inf else math.ceil(round(seconds * per_second, 2))

    def expire(self, key: str, timeout: Any, version: Version = None) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        return self.touch(key, timeout, version)

    def pexpire(self, key: str, timeout: Any, version: Version = None) -> bool:
        """Like `expire`, with a number as milliseconds."""
        seconds = timeout / 1000 if isinstance(timeout, int | float) else timeout
        return self.touch(key, seconds, version)

    def expire_at(self, key: str, when: float | datetime, version: Version = None) -> bool:
        """Like `expire`, with a `datetime` or a Unix time."""
        instant = when.timestamp() if isinstance(when, datetime) else when
        return self.touch(key, instant - time.time(), version)

    def pexpire_at(self, key: str, when: float | datetime, version: Version = None) -> bool:
        """Like `expire_at`, with a number as milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def persist(self, key: str, version: Version = None) -> bool:
        """Remove the time to live of `key`; return whether it is present."""
        return self.touch(key, None, version)

    def iter_keys(
        self, search: str, itersize: int | None = None, version: Version = None
    ) -> Iterator[str]:
        """Yield the keys that match a pattern of Redis, such as `user:*`. `itersize` has no effect."""
        head, tail = self._around(version, None)
        with self._ignoring():
            for name in self._scan(head, search, tail):
                yield name.removeprefix(head).removesuffix(tail)

    def keys(self, search: str, version: Version = None) -> list[str]:
        """Return the keys of `iter_keys`."""
        return list(self.iter_keys(search, version=version))

    @_ignorable()
    def delete_pattern(
        self,
        pattern: str,
        version: Version = None,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Remove the keys of `iter_keys`, or those under another `prefix`; return how many."""
        head, tail = self._around(version, prefix)
        start = head + re.split(r"[*?\[\\]", pattern)[0]
        self.shared._run(revoke_loads, self.shared._view, [start])
        names, count = self._scan(head, pattern, tail), 0
        while batch := list(islice(names, itersize or DELETE_KEYS)):
            count += self.shared.delete_many(batch)
        return count

    def _around(self, version: Version, prefix: str | None) -> tuple[str, str]:
        """Return the text before and after a key in its stored name."""
        prefix = self.key_prefix if prefix is None else prefix
        made = self.key_func(MARK, prefix, self.version if version is None else version)
        head, mark, tail = made.partition(MARK)
        if not mark:
            raise ConfigError(
                "KEY_FUNCTION: it hashes or changes keys, so no pattern can find them; use one that "
                "only adds text to a key"
            )
        return head, tail

    def _scan(self, head: str, pattern: str, tail: str) -> Iterator[str]:
        before, after = (re.sub(r"[*?\[\\]", r"\\\g<0>", text) for text in (head, tail))
        names = self.shared.scan(head, match=before + pattern + after)
        return (name for name in names if isinstance(name, str))


@functools.lru_cache(16)
def _log_ignored(kind: str, _interval: int) -> None:
    """Log each kind of error once in an interval, for all backends of this process."""
    logger.warning("cache.exception_ignored error=%s", kind)
