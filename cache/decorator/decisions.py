"""The decisions behind a decorated call, shared by async and blocking caches.

A call binds its arguments, builds its key and reads the cache. Then:

- A fresh value is returned.
- A stale value is returned and reloaded in the background.
- A missing value is loaded with `get_or_set`, which runs one load for all processes that share the cache.
- If the cache fails, the function is called without it.
- If the cache keeps failing, calls skip it until it responds to a probe in the background.

`AsyncCalls` and `BlockingCalls` serve fresh hits themselves, for speed, and provide the I/O for the rest.
"""

from __future__ import annotations

import inspect
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar
from weakref import WeakSet

from cache.decorator.arguments import Arguments
from cache.decorator.identity import Definition
from cache.decorator.keys import KeyMaker, Template
from cache.decorator.options import Settings
from cache.decorator.policy import FAULTS, CacheInfo, Freshness, Policy
from cache.decorator.tasks import Work
from cache.errors import ClosedError, CodecError, ConfigError
from cache.features.loads.flights import Loaded, SingleFlight
from cache.values.entries import ABSENT, CacheEntry
from cache.values.keys import Key
from cache.values.sharing import check_reusable, private_copy

if TYPE_CHECKING:
    from cache.decorator.results import ResultType

Args = tuple[Any, ...]  # Any: arguments and results of functions of any kind, in this whole module
Kwargs = dict[str, Any]

Refresh = TypeVar("Refresh")
"""A reload in the background: a task, or the future of a thread."""


@dataclass(slots=True)
class Call:
    """One call of the function: its arguments and its cache key."""

    args: Args
    kwargs: Kwargs
    copy: Callable[[Args, Kwargs], tuple[Args, Kwargs]]
    key: Key
    is_copied: bool = False
    fault: Exception | None = None
    """The last error of a request inside `get_or_set`, which may have returned a value nevertheless."""

    def copy_arguments(self) -> None:
        """Copy lists, dicts and sets before other code can change them. The key describes their contents."""
        if not self.is_copied:
            self.is_copied = True
            self.args, self.kwargs = self.copy(self.args, self.kwargs)


class Plan:
    """Builds the keys and tags of one function's calls, converts its results, and holds its policy.

    Args:
        function: the decorated function.
        settings: the validated options.
        is_method: whether the first parameter is `self` or `cls`.
        cache: the async or blocking cache of the results.
    """

    def __init__(
        self, function: Callable[..., Any], settings: Settings, *, is_method: bool, cache: object
    ) -> None:
        self.function = function
        self.name: str = getattr(function, "__qualname__", None) or repr(type(function))
        self.settings = settings
        self.is_method = is_method
        self.policy = Policy(settings, self.name)
        inner: Any = getattr(cache, "cache", cache)  # A `SyncCache` wraps an async cache.
        self.root: Any = inner._root() if hasattr(inner, "_root") else None
        """The cache behind any `SyncCache` and namespaces. None for a cache of another library."""
        self._check_lifetime()
        is_local = self.root is not None and self.root._allows_local_keys()
        self.copies_hits = settings.copy and not getattr(self.root, "copies_values", False)
        """Whether a hit needs a copy. A remote cache decodes a new object for each read."""
        self.result: ResultType | None = None
        """Converts results by the return annotation. None if the cache takes them as they are."""
        if self.root is not None and self.root._needs_types():
            from cache.decorator.results import ResultType  # noqa: PLC0415  # heavy

            result = ResultType(function, self.name)
            self.result = result if result.is_needed() else None
        self._arguments = Arguments(function, self.name, is_method=is_method)
        keys = KeyMaker(
            function, self._arguments, settings.key, is_method=is_method, is_local=is_local
        )
        if settings.key is None and self.root is not None:
            keys.claim_name(Definition(function, settings.storage), inner)
        self.bind, self.key = self._arguments.bind, keys.make
        self.spelling_tags = keys.spelling_tags
        self._tags = [Template("tags", tag, self._arguments) for tag in settings.tags]
        self.copy = partial(self._arguments.copy, set(keys.names))
        """Copies the lists, dicts and sets among the arguments that are part of the key."""
        self._key_parameters = {name.partition(".")[0] for name in keys.names}
        self._function_errors: WeakSet[BaseException] = WeakSet()

    def _check_lifetime(self) -> None:
        """Raise `ConfigError` if a new value may look stale, because `Policy` judges by the seconds left."""
        ttl, grace = self.settings.ttl, self.settings.grace
        if self.root is None or not isinstance(ttl, float):
            return
        if grace and self.root._shortest_lifetime(ttl + grace) <= grace:
            raise ConfigError(
                f"{self.name}: the cache's max_idle or jitter would make new values stale; shorten "
                "stale and stale_if_error, or remove that option from the cache"
            )

    def call(self, args: Args, kwargs: Kwargs) -> Call:
        """Return a call with its key.

        Raises:
            CodecError: an argument cannot be part of a key.
            TypeError: the arguments do not match the signature.
        """
        values = self.bind(args, kwargs)
        return Call(args, kwargs, self.copy, self.key(args, kwargs, values))

    def key_for(self, args: Args, kwargs: Kwargs) -> Key:
        """Return the key of a call, which may omit the arguments that the key template does not name."""
        complete = self._arguments.complete(self._key_parameters, args, kwargs)
        return self.key(args, complete, self.bind(args, complete))

    def check_instance(self, first: object) -> None:
        """Raise `TypeError` if a method would take `first` for `self`, although it is no instance or None.

        The class is known only by name, because Python does not call `__set_name__` below a wrapper.
        """
        if first is None or not self.is_method or self._arguments.names[:1] != ("self",):
            return
        owner = self.name.rpartition(".")[0]
        if all(base.__qualname__ != owner for base in first.__class__.__mro__):
            raise TypeError(
                f"{self.name} is not bound here, and would take the {type(first).__qualname__} for "
                "'self'; pass the instance first, as in shop.price.__wrapped__.invalidate(shop, 7)"
            )

    def tags(self, call: Call) -> list[str]:
        """Return the tags of a call's value."""
        values = self.bind(call.args, call.kwargs) if self._tags else ()
        tags = [template.fill(values) for template in self._tags]
        return tags + self.spelling_tags(call.args, call.kwargs)

    def group_tags(self) -> list[str]:
        """Return the tags that all values of the function have.

        Raises:
            ConfigError: there is no such tag.
        """
        tags = [template.fill(()) for template in self._tags if not template.names]
        if not tags:
            raise ConfigError(
                f"{self.name}: no tag is common to all its values; add one, as in "
                f"tags=['{self.name}']"
            )
        return tags

    def for_caller(self, value: Any) -> Any:
        """Return one caller's own copy of a shared value, or the value itself with `copy=False`."""
        return private_copy(value) if self.settings.copy else value

    def for_cache(self, call: Call, made: Any) -> Loaded[Any]:
        """Copy the function's result, and convert it to the form that the cache stores.

        The result is not stored if the key no longer describes the arguments.

        Raises:
            CodecError: the result can be used only once, or is nested too deeply to copy.
        """
        loaded = made if isinstance(made, Loaded) else Loaded(made)
        try:
            check_reusable(loaded.value)
            value = self.for_caller(loaded.value)
            if self.result is not None:
                value = self.result.to_data(value)
        except CodecError as error:
            if inspect.iscoroutine(loaded.value):
                loaded.value.close()
            raise CodecError(f"{self.name}(): {error}") from None
        except RecursionError:
            raise CodecError(
                f"{self.name}(): the result is too deep to copy; pass copy=False"
            ) from None
        return replace(loaded, value=value, store=loaded.store and self._has_same_key(call))

    def _has_same_key(self, call: Call) -> bool:
        """Return whether the key still describes the arguments. Objects among them are not copied."""
        try:
            return self.call(call.args, call.kwargs).key == call.key
        except Exception:  # noqa: BLE001  # A custom key may read a request or session that has closed.
            return self.settings.key is not None

    def count_error(self, error: Exception) -> None:
        """Count an error of the function, and record it so that `is_fault` does not blame the cache."""
        self.policy.counts.errors += 1
        if isinstance(error, FAULTS):
            self._function_errors.add(error)

    def is_fault(self, error: Exception) -> bool:
        """Return whether the cache failed, and not the function."""
        return isinstance(error, FAULTS) and error not in self._function_errors


class Load:
    """The load of one call's value. A cluster runs the function again if the key's owner changes."""

    __slots__ = ("call", "is_reload", "loaded")

    def __init__(self, call: Call) -> None:
        call.copy_arguments()
        self.call = call
        self.is_reload = False
        """Whether the key may have an old value that the result replaces."""
        self.loaded: Loaded[Any] | None = None
        """The last result. Stays None if another caller's load provided the value."""

    def arguments(self) -> tuple[Args, Kwargs]:
        """Return new copies of the arguments for one run, because the function may change them."""
        return self.call.copy(self.call.args, self.call.kwargs)


class Decisions(ABC, Generic[Refresh]):
    """Serves the invalidations and refreshes of one function, and its calls that find no fresh value.

    Args:
        cache: the async or blocking cache. `_request` calls its methods.
        plan: the function and its settings.
        lock: guards the counts and pauses of the policy. It is never held during a wait.
    """

    def __init__(self, cache: Any, plan: Plan, lock: AbstractContextManager[object]) -> None:
        self.cache = cache
        self._lock = lock
        self._peeks = hasattr(cache, "_peek")
        self._timeout = plan.settings.timeout
        self._flights: SingleFlight[Any] = SingleFlight()
        """The loads that bypass a failing cache."""
        self._needs_entry = plan.settings.needs_entry
        self.use_plan(plan)

    def use_plan(self, plan: Plan) -> None:
        """Use `plan` from now on. It must be for the same function and settings."""
        self.plan = plan
        self._policy = plan.policy
        self.counts = plan.policy.counts

    def info(self) -> CacheInfo:
        """Return the current counts."""
        with self._lock:
            return self.counts.snapshot()

    async def invalidate(self, args: Args, kwargs: Kwargs) -> bool:
        """Remove the value of a call; return whether it was there."""
        key, tags = self.plan.key_for(args, kwargs), self.plan.spelling_tags(args, kwargs)
        self._flights.outdate(key)
        remove = self._remover()
        self._repeat_at_commit(key, remove, key)
        was_present: bool = await self._request(None, remove, key)
        return await self._invalidate_tags(tags) > 0 or was_present

    async def invalidate_all(self) -> int:
        """Remove the values of all calls; return how many."""
        return await self._invalidate_tags(self.plan.group_tags())

    async def _invalidate_tags(self, tags: list[str]) -> int:
        if not tags:
            return 0
        self._flights.invalidate(tags)
        self._repeat_at_commit(None, self.cache.invalidate_tags, *tags)
        count: int = await self._request(None, self.cache.invalidate_tags, *tags)
        return count

    def _remover(self) -> Any:
        return getattr(self.cache, "_invalidate_cached", self.cache.delete)

    def _repeat_at_commit(
        self, key: Key | None, method: Callable[..., object], *args: object
    ) -> None:
        """Repeat the removal of `key`, or of any keys for None, when the caller's transaction commits."""

    async def refresh(self, args: Args, kwargs: Kwargs) -> Any:
        """Reload the value of a call and return it. Count and raise a failure of the cache."""
        load = Load(self.plan.call(args, kwargs))
        try:
            await self._invalidate_tags(self.plan.spelling_tags(args, kwargs))
            return self.plan.for_caller(await self._reload(load, math.inf))
        except FAULTS as error:
            if self.plan.is_fault(error):
                with self._lock:
                    self._policy.cache_failed(error)
            raise

    async def _serve_missing(self, call: Call, min_ttl: float = 0.0) -> Any:
        with self._lock:
            self.counts.misses += 1
        load = Load(call)
        try:
            return self.plan.for_caller(await self._fetch(call, load, min_ttl))
        except FAULTS as error:
            if not self.plan.is_fault(error):
                raise
            return await self._serve_after_failed_load(load, error)

    async def _serve_after_failed_load(self, load: Load, error: Exception) -> Any:
        """Return the function's result although the cache failed during `get_or_set`."""
        with self._lock:
            self._policy.cache_failed(error)
        if load.loaded is not None:  # The function returned, but its value could not be stored.
            return self._unstored(load.loaded.value)
        return self._unstored(await self._call_without_cache(load.call))

    async def _serve_after_failed_read(self, call: Call, error: Exception) -> Any:
        with self._lock:
            self._policy.read_failed(error)
        return self._unstored(await self._call_without_cache(call))

    async def _serve_skipping(self, call: Call) -> Any:
        with self._lock:
            self.counts.misses += 1
            self.counts.failures += 1
        if self._policy.is_probe_due():
            self._run_soon(None, partial(self._probe, call.key))
        return self._unstored(await self._call_without_cache(call))

    def _unstored(self, value: Any) -> Any:
        """Return a result that did not pass through the cache, with the type that a hit has."""
        if self.plan.root is not None:
            with suppress(CodecError):
                value = self.plan.root._as_read(value)
        result = self.plan.result
        if result is not None and (value := result.rebuild(value)) is ABSENT:
            raise CodecError(
                f"{self.plan.name}(): the result no longer passes its class's validators"
            )
        return self.plan.for_caller(value)

    async def _fetch(self, call: Call, load: Load, min_ttl: float) -> Any:
        """Return the stored or loaded result. Replace a value that does not fit the return annotation."""
        try:
            data = await self._get_or_set(call, load, min_ttl)
        except CodecError as error:
            if load.loaded is None or isinstance(error, FAULTS):
                raise
            raise CodecError(f"{self.plan.name}(): {error}") from error
        # A cache that encodes values returns the loaded object itself if it could not store it.
        if load.loaded is not None and data is load.loaded.value and self.plan.root is not None:
            try:
                self.plan.root._as_read(data)
            except CodecError as error:
                self._policy.log_unstorable(call.key, error)
        result = self.plan.result
        value = data if result is None else result.rebuild(data)
        if value is not ABSENT:
            return value
        with self._lock:
            self._policy.cache_failed(
                CodecError("a stored value does not fit the return annotation")
            )
        if min_ttl < math.inf:
            try:
                with suppress(CodecError):
                    return await self._fetch(call, load, math.inf)
            except ClosedError:
                if load.loaded is None:
                    raise
        if load.loaded is not None:  # The new result could not be stored.
            return self._unstored(load.loaded.value)
        # This call shared the load of a process that has another version of the class.
        return self._unstored(await self._call_without_cache(call))

    async def _probe(self, key: Key) -> None:
        with self._policy.probing(self._lock):
            await self._read(key)

    async def _serve_old(self, call: Call, entry: CacheEntry[Any], freshness: Freshness) -> Any:
        """Reload a value that is due. Return the new value if the caller gets one in time, else the old.

        The old value ages while the caller waits, so it is judged again after each wait.
        """
        policy, monotonic = self._policy, self.plan.settings.clock.monotonic
        expires_at = monotonic() + entry.ttl
        min_ttl = policy.min_ttl(entry, freshness)
        if freshness is Freshness.EXPIRED:
            return await self._serve_missing(call, min_ttl)
        value = ABSENT
        with self._lock:
            may_reload = policy.may_reload(call.key)
        if freshness is Freshness.SPARE:
            if may_reload:
                value = await self._try_reload(call, min_ttl, expires_at)
        elif may_reload:
            call.copy_arguments()

            async def reload() -> tuple[Call, Any]:
                return call, await self._try_reload(call, min_ttl)

            refresh = self._run_soon(call.key, reload)
            soft_timeout = policy.settings.soft_timeout
            if soft_timeout > 0 and refresh is not None and freshness is Freshness.STALE:
                value = await self._await_reload(call, refresh, soft_timeout)
                entry = CacheEntry(entry.value, expires_at - monotonic())
                if value is ABSENT and (aged := policy.judge(entry)) is not Freshness.STALE:
                    return await self._serve_old(call, entry, aged)
        with self._lock:
            if value is not ABSENT:
                self.counts.misses += 1
            elif freshness is Freshness.EARLY:
                self.counts.hits += 1
            else:
                self.counts.stale += 1
        return self.plan.for_caller(entry.value if value is ABSENT else value)

    async def _await_reload(self, call: Call, refresh: Refresh, seconds: float) -> Any:
        """Return the value after a background reload, or `ABSENT` if there is none within `seconds`."""
        if (outcome := await self._wait_for(refresh, seconds)) is ABSENT:
            return ABSENT
        starter, value = outcome
        if starter is call or value is ABSENT:
            return value
        # The reload began before this call. Only the cache knows whether it was invalidated in between.
        try:
            value = await self._read(call.key)
        except FAULTS as error:
            with self._lock:
                self._policy.cache_failed(error)
            return ABSENT
        return value if self.plan.result is None else self.plan.result.rebuild(value)

    async def _reload(self, load: Load, min_ttl: float) -> Any:
        """Reload a value that has under `min_ttl` seconds left. The old one stays during the load."""
        load.is_reload = True
        return await self._fetch(load.call, load, min_ttl)

    async def _remove_replaced(self, load: Load, loaded: Loaded[Any]) -> None:
        """Remove the old value if the result of a reload is not stored.

        This is part of the shared load, because its first caller may leave, or return after the others.
        """
        if load.is_reload and not loaded.store:
            drop = getattr(self.cache, "_drop_cached", self.cache.delete)
            await self._request(self._timeout, drop, load.call.key, is_write=True)

    async def _try_reload(self, call: Call, min_ttl: float, expires_at: float = math.inf) -> Any:
        """Reload a value. On an error, pause reloads of its key and return `ABSENT`.

        After `expires_at`, the caller has no old value to return, so an error ends the call like a miss.
        """
        load = Load(call)
        try:
            return await self._reload(load, min_ttl)
        except Exception as error:  # The function may raise anything.
            if self.plan.settings.clock.monotonic() >= expires_at:
                if self.plan.is_fault(error):
                    return await self._serve_after_failed_load(load, error)
                with self._lock:
                    self.counts.misses += 1
                raise
            with self._lock:
                if self.plan.is_fault(error):
                    self._policy.cache_failed(error)
                self._policy.reload_failed(call.key, error)
            return ABSENT

    async def _read(self, key: Key) -> Any:
        """Return the stored value of `key` or `ABSENT`, and count neither a hit nor a miss."""
        read = getattr(self.cache, "_peek_again", self.cache.get)
        return await self._request(self._timeout, read, key, ABSENT)

    @abstractmethod
    async def _get_or_set(self, call: Call, load: Load, min_ttl: float) -> Any:
        """Call `get_or_set` of the cache, with a factory that runs `load`."""

    @abstractmethod
    async def _request(
        self,
        seconds: float | None,
        method: Callable[..., Any],
        *args: object,
        is_write: bool = False,
    ) -> Any:
        """Call a method of the cache. An async cache has `seconds` to respond; see `within`."""

    @abstractmethod
    async def _call_without_cache(self, call: Call) -> Any:
        """Call the function and store nothing."""

    @abstractmethod
    def _run_soon(self, key: Key | None, work: Work) -> Refresh | None:
        """Run the reload of `key`, or the probe for None, in the background unless it already runs.

        Returns its task or future, or None if `REFRESHES_MAX` reloads are running.
        """

    @abstractmethod
    async def _wait_for(self, refresh: Refresh, seconds: float) -> Any:
        """Return the result of background work, or `ABSENT` if it is cancelled or takes over `seconds`."""
