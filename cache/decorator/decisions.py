"""The decisions behind a decorated call, shared by async and blocking caches.

A call binds its arguments, builds its key and reads the cache. Then:

- A fresh value is returned.
- A stale value is returned and reloaded in the background.
- A missing value is loaded with `get_or_set`, which runs one load for all processes that share the cache.
- If the cache fails, the function is called without it.
- If the cache keeps failing, calls skip it until it responds to a probe in the background.

A hit needs no coroutine if its read needs none. `AsyncCalls` and `BlockingCalls` do the other I/O.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from cache.decorator.plan import Args, Call, Due, Kwargs, Load, Plan
from cache.decorator.policy import FAULTS, Freshness
from cache.decorator.tasks import Work
from cache.errors import ClosedError, CodecError
from cache.features.loads.flights import SingleFlight
from cache.values.entries import ABSENT, UNKNOWN, CacheEntry
from cache.values.keys import Key
from cache.values.sharing import private_copy

# Any: arguments and results of functions of any kind, in this whole module.

Refresh = TypeVar("Refresh")
"""A reload in the background: a task, or the future of a thread."""


def read(cache: Any, plan: Plan, key: Key) -> Any:
    """Read the value of `key` or `ABSENT`, or else, if its age matters, the entry or None."""
    if plan.settings.needs_entry:
        return (getattr(cache, "_peek_entry", None) or cache.get_entry)(key)
    return (getattr(cache, "_peek", None) or cache.get)(key, ABSENT)


class Decisions(ABC, Generic[Refresh]):
    """Serves the calls, invalidations and refreshes of one function.

    Args:
        cache: the async or blocking cache. `_request` calls its methods.
        plan: the function and its settings.
        read_here: takes a key and `ABSENT`, and returns what `read` would, or `UNKNOWN` for a wait.
    """

    def __init__(self, cache: Any, plan: Plan, read_here: Callable[[Key, Any], Any]) -> None:
        self.cache = cache
        self._read_here = read_here
        self._timeout = plan.settings.timeout
        self._flights: SingleFlight[Any] = SingleFlight()
        """The loads that bypass a failing cache."""
        self._copy_of: Callable[[Key, Any], Any] | None = None
        if plan.settings.copy and not plan.reads_copy:
            inner = getattr(cache, "cache", cache)
            self._copy_of = getattr(inner, "_copy_of", lambda key, value: private_copy(value))
        is_plain = plan.result is None and not plan.settings.needs_entry
        self._prepare = self._copy_of if is_plain else self._judge
        """Turns what a read has found into the caller's value, a `Due` or `ABSENT`."""
        self.use_plan(plan)

    def use_plan(self, plan: Plan) -> None:
        """Use `plan` from now on. It must be for the same function and settings."""
        self.plan, self._key = plan, plan.key
        self._policy = plan.policy
        self.counts = plan.policy.counts

    def look(self, args: Args, kwargs: Kwargs) -> Any:
        """Return the value of a call if it is fresh and at hand. Otherwise return a `Call` for `serve`."""
        key = self._key(args, kwargs)
        try:
            found = UNKNOWN if self._policy.is_skipping else self._read_here(key, ABSENT)
        except FAULTS as error:
            return Call(args, kwargs, self.plan.copy, key, error)
        if found is not ABSENT and found is not UNKNOWN:
            if self._prepare is not None:
                found = self._prepare(key, found)
            if found is not ABSENT and type(found) is not Due:
                self.counts.hits += 1
                return found
        return Call(args, kwargs, self.plan.copy, key, found)

    def _judge(self, key: Key, found: Any) -> Any:
        result = self.plan.result
        if not self.plan.settings.needs_entry:
            found = found if result is None else result.rebuild(found)
        elif (entry := found if result is None else result.rebuild_entry(found)) is None:
            return ABSENT
        elif (freshness := self._policy.judge(entry)) is not Freshness.FRESH:
            return Due(entry, freshness)
        else:
            found = entry.value
        return found if self._copy_of is None else self._copy_of(key, found)

    def serve(self, call: Call) -> Coroutine[Any, Any, Any]:
        """Return the steps that give a call from `look` its value."""
        found, call.found = call.found, ABSENT
        if found is ABSENT:
            return self._serve_missing(call)
        if found is UNKNOWN:
            return (self._serve_skipping if self._policy.is_skipping else self._serve_unread)(call)
        if type(found) is Due:
            return self._serve_old(call, *found)
        return self._serve_after_failed_read(call, found)

    async def _serve_unread(self, call: Call) -> Any:
        call.copy_arguments()
        try:
            found = await self._request(self._timeout, read, self.cache, self.plan, call.key)
        except FAULTS as error:
            return await self._serve_after_failed_read(call, error)
        if found is not ABSENT and self._prepare is not None:
            found = self._prepare(call.key, found)
        if found is not ABSENT and type(found) is not Due:
            self.counts.hits += 1
            return found
        call.found = found
        return await self.serve(call)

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
        load = Load(Call(args, kwargs, self.plan.copy, self._key(args, kwargs)))
        try:
            await self._invalidate_tags(self.plan.spelling_tags(args, kwargs))
            return self.plan.for_caller(await self._reload(load, math.inf))
        except FAULTS as error:
            if self.plan.is_fault(error):
                self._policy.cache_failed(error)
            raise

    async def _serve_missing(self, call: Call, min_ttl: float = 0.0) -> Any:
        self.counts.misses += 1
        load = Load(call)
        try:
            value = await self._fetch(call, load, min_ttl)
        except FAULTS as error:
            if not self.plan.is_fault(error):
                raise
            return await self._serve_after_failed_load(load, error)
        if load.copy is not None and load.loaded is not None and value is load.loaded.value:
            return load.copy()
        return value if load.is_private else self.plan.for_caller(value)

    async def _serve_after_failed_load(self, load: Load, error: Exception) -> Any:
        """Return the function's result although the cache failed during `get_or_set`."""
        self._policy.cache_failed(error)
        if load.loaded is not None:  # The function returned, but its value could not be stored.
            return self._unstored(load.loaded.value)
        return self._unstored(await self._call_without_cache(load.call))

    async def _serve_after_failed_read(self, call: Call, error: Exception) -> Any:
        self._policy.read_failed(error)
        return self._unstored(await self._call_without_cache(call))

    async def _serve_skipping(self, call: Call) -> Any:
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
        load.is_private = False
        if load.loaded is not None and self.plan.reads_copy:
            load.is_private = data is not load.loaded.value
            try:
                if not load.is_private:
                    self.plan.root._as_read(data)
            except CodecError as error:
                self._policy.log_unstorable(call.key, error)
        result = self.plan.result
        value = data if result is None else result.rebuild(data)
        if value is not ABSENT:
            return value
        self._policy.cache_failed(CodecError("a stored value does not fit the return annotation"))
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
        with self._policy.probing():
            await self._read_again(key)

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
            value = await self._read_again(call.key)
        except FAULTS as error:
            self._policy.cache_failed(error)
            return ABSENT
        return value if self.plan.result is None else self.plan.result.rebuild(value)

    async def _reload(self, load: Load, min_ttl: float) -> Any:
        """Reload a value that has under `min_ttl` seconds left. The old one stays during the load."""
        load.is_reload = True
        return await self._fetch(load.call, load, min_ttl)

    async def _remove_replaced(self, load: Load) -> None:
        """Remove the old value, because the result of a reload is not stored.

        This is part of the shared load, because its first caller may leave, or return after the others.
        """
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
                self.counts.misses += 1
                raise
            if self.plan.is_fault(error):
                self._policy.cache_failed(error)
            self._policy.reload_failed(call.key, error)
            return ABSENT

    async def _read_again(self, key: Key) -> Any:
        """Return the stored value of `key` or `ABSENT`, and count neither a hit nor a miss."""
        peek = getattr(self.cache, "_peek_again", self.cache.get)
        return await self._request(self._timeout, peek, key, ABSENT)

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
