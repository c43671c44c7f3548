"""The decisions behind a decorated call, shared by async and blocking caches.

A call binds its arguments, builds its key and reads the cache. Then:

- A fresh value is returned.
- A stale value is returned and reloaded in the background.
- A missing value is loaded, once for all processes that share the cache.
- If the cache fails, the function is called without it.
- If the cache keeps failing, calls skip it until it responds to a probe in the background.

A hit needs no coroutine if its read needs none. `AsyncCalls` and `BlockingCalls` run the background work.
"""

from __future__ import annotations

import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from cache.decorator.call import FunctionCall
from cache.decorator.plan import Args, Kwargs, Plan
from cache.decorator.policy import FAULTS, Freshness, FreshnessPolicy
from cache.decorator.removals import PendingRemovals
from cache.decorator.tasks import Work
from cache.errors import CodecError
from cache.features import all_keys
from cache.features.entries import reads
from cache.features.entries.operations import DropEntry
from cache.features.handle import ReadHere
from cache.features.loads.bypass import Bypass
from cache.features.loads.results import Result
from cache.features.requests import Requests
from cache.runtime.threads import running_loop
from cache.runtime.transactions import transactions_of_caller
from cache.values.codec import FINGERPRINT_IDENTITY_BYTES
from cache.values.entries import ABSENT, UNKNOWN, CacheEntry
from cache.values.keys import Key

# Any: arguments and results of functions of any kind, in this whole module.

Refresh = TypeVar("Refresh")
"""A reload in the background: a task, or the future of a thread."""


class Due(NamedTuple):
    """A cached value that is to be reloaded."""

    entry: CacheEntry[Any]
    freshness: Freshness


class Decisions(ABC, Generic[Refresh]):
    """Serves the calls, invalidations and refreshes of one function.

    Args:
        plan: the function, its settings and its cache.
        requests: the way to that cache.
        call_type: runs the function.
    """

    def __init__(self, plan: Plan, requests: Requests, call_type: type[FunctionCall]) -> None:
        self._requests, self.call_type = requests, call_type
        self._needs_entry = plan.settings.needs_entry
        self._bypass = Bypass()
        """Has the loads that go without a failing cache."""
        self.use_plan(plan)

    def use_plan(self, plan: Plan) -> None:
        """Use `plan` from now on. It must be for the same function, settings and cache."""
        self.plan, self._key, self._view = plan, plan.key, plan.view
        self._policy = plan.policy
        self.counts = plan.policy.counts
        handle = plan.view.handle
        reader = handle.entry_reader if self._needs_entry else handle.value_reader
        self._read_at_once = plan.view.reader(reader(plan.codec))
        """Takes a key and `ABSENT`. It returns the value, or its entry if the age matters, or `UNKNOWN`."""
        # A member serves its reads on its own loop, which a blocking caller cannot enter.
        if self.call_type.is_blocking and not handle.runs_in_any_thread:
            self._read_at_once = _unknown
        self.look = self._looker(self._read_at_once)
        """Returns the value of a call if it is fresh and at hand, and otherwise a `FunctionCall`."""
        self._removals = PendingRemovals(plan, self._requests, blocks=self.call_type.is_blocking)

    def _looker(self, read: ReadHere) -> Callable[[Args, Kwargs], Any]:
        """Return `look`. It is a closure, because attributes would take a tenth of a hit's time."""
        plan, make_key, policy, counts = self.plan, self._key, self._policy, self.counts
        needs_entry, call_type, requests = self._needs_entry, self.call_type, self._requests

        def look(args: Args, kwargs: Kwargs) -> Any:
            key = make_key(args, kwargs)
            try:
                found: Any = UNKNOWN if policy.is_skipping else read(key, ABSENT)
            except FAULTS as error:
                found = error
            else:
                if found is not ABSENT and found is not UNKNOWN:
                    if not needs_entry or type(found := _judged(policy, found)) is not Due:
                        counts.hits += 1
                        return found
            return call_type(plan, requests, key, args, kwargs, found)

        return look

    def serve(self, call: FunctionCall) -> Coroutine[Any, Any, Any]:
        """Return the steps that give a call from `look` its value."""
        found, call.found = call.found, ABSENT
        if found is ABSENT:
            return self._serve_missing(call)
        if found is UNKNOWN:
            return (self._serve_skipping if self._policy.is_skipping else self._serve_unread)(call)
        if type(found) is Due:
            return self._serve_old(call, *found)
        return self._serve_after_failed_read(call, found)

    async def _serve_unread(self, call: FunctionCall) -> Any:
        if await self._removals.has_changed(call.own_key):
            return await self._serve_missing(call)
        try:
            found = await self._requests.ask(self._read(call))
        except FAULTS as error:
            return await self._serve_after_failed_read(call, error)
        if found is not ABSENT and self._needs_entry:
            found = _judged(self._policy, found)
        if found is not ABSENT and type(found) is not Due:
            self.counts.hits += 1
            return found
        call.found = found
        return await self.serve(call)

    async def _read(self, call: FunctionCall) -> Any:
        """Return what `_read_at_once` would, with whatever wait that takes, but load no row."""
        handle, codec = self._view.handle, self.plan.codec
        if self._needs_entry:
            entry, now = await reads.read_entry(handle.backend, handle.at(call.key))
            return reads.described(handle, entry, now, codec) or ABSENT
        return handle.counted(await reads.cached(handle, call.key, counts=True), ABSENT, codec)

    # -- invalidation ------------------------------------------------------------------------

    async def invalidate(self, args: Args, kwargs: Kwargs) -> bool:
        """Remove the value of a call; return whether it was there."""
        key, tags = self.plan.key_for(args, kwargs), self.plan.spelling_tags(args, kwargs)
        self._bypass.revoke(self._view.outer(key))
        was_present: bool = await self._remove(key, partial(self._forget, key))
        return await self._invalidate_tags(tags) > 0 or was_present

    async def invalidate_all(self) -> int:
        """Remove the values with the function's constant tags, or without any its own; return how many."""
        tags = self.plan.group_tags()
        return await (self._invalidate_tags(tags) if tags else self.clear())

    async def clear(self) -> int:
        """Remove the values of all calls, also those of earlier code; return how many."""
        plan, handle = self.plan, self._view.handle
        start, identity = (
            self._view.prefix + plan.key_start,
            plan.fingerprint[:FINGERPRINT_IDENTITY_BYTES],
        )
        self._bypass.revoke(None)
        if plan.owns_key_start:
            return int(await self._remove(None, partial(all_keys.clear, handle, start)))
        forget = partial(all_keys.forget_fingerprinted, handle, start, identity)
        return int(await self._remove(None, forget))

    async def _invalidate_tags(self, tags: list[str]) -> int:
        work = partial(all_keys.invalidate, self._view.handle, tags)
        return int(await self._remove(None, work)) if tags else 0

    async def _forget(self, key: Key) -> bool:
        handle = self._view.handle
        was_present = await handle.backend.run(DropEntry(self._view.at(key)))
        handle.deletes += was_present
        return was_present

    async def _remove(self, key: Key | None, work: Work) -> Any:
        """Remove the value of `key`, or of any keys for None: now, and when the caller commits."""
        if await self._removals.repeat_at_commit(key, work):
            # Other functions need no such check.
            self.look = self._looker(self._read_unless_removed)
        return await self._requests.wait(work())

    def _read_unless_removed(self, key: Key, absent: object) -> Any:
        return UNKNOWN if self._removals else self._read_at_once(key, absent)

    async def refresh(self, args: Args, kwargs: Kwargs) -> Any:
        """Reload the value of a call and return it. Count and raise a failure of the cache."""
        key = self._key(args, kwargs)
        call = self.call_type(self.plan, self._requests, key, args, kwargs, ABSENT)
        try:
            await self._invalidate_tags(self.plan.spelling_tags(args, kwargs))
            call.is_reload = True
            result = await call.result(math.inf)
        except FAULTS as error:
            if self.plan.is_fault(error):
                self._policy.cache_failed(error)
            raise
        except CodecError as error:
            if call.made is None or call.made.fault is not error:
                raise
            self.plan.for_caller(call.made.value)  # It has the better error for an iterator.
            raise CodecError(f"{self.plan.name}(): {error}") from error

        async def replace() -> object:
            return result.is_committed or await self._forget(key)

        if call.transactions:
            await self._removals.repeat_at_commit(key, replace, call.transactions)
            self.look = self._looker(self._read_unless_removed)
        return self._value(call, result)

    # -- misses ------------------------------------------------------------------------------

    async def _serve_missing(self, call: FunctionCall, min_ttl: float = 0.0) -> Any:
        self.counts.misses += 1
        try:
            result = await call.result(min_ttl)
        except FAULTS as error:
            if not self.plan.is_fault(error):
                raise
            return await self._serve_after_failed_load(call, error)
        return result.value if result.fault is None else self._value(call, result)

    def _value(self, call: FunctionCall, result: Result) -> Any:
        """Return the caller's value, and report why its own result was not stored."""
        value = result.value if result.raw is not None else self.plan.for_caller(result.value)
        if result is call.made and isinstance(result.fault, FAULTS):
            self._policy.cache_failed(result.fault)
        elif result is call.made and isinstance(result.fault, CodecError):
            self._policy.log_unstorable(call.own_key, result.fault)
        return value

    async def _serve_after_failed_load(self, call: FunctionCall, error: Exception) -> Any:
        """Return the function's result although the cache failed during the load."""
        self._policy.cache_failed(error)
        if call.made is not None:  # The function has returned.
            return self._value(call, call.made)
        return await self._serve_without_cache(call)

    async def _serve_after_failed_read(self, call: FunctionCall, error: Exception) -> Any:
        self._policy.read_failed(error)
        return await self._serve_without_cache(call)

    async def _serve_skipping(self, call: FunctionCall) -> Any:
        self.counts.misses += 1
        self.counts.failures += 1
        if self._policy.is_probe_due():
            self._run_soon(None, partial(self._probe, call.key))
        return await self._serve_without_cache(call)

    async def _serve_without_cache(self, call: FunctionCall) -> Any:
        """Call the function once for all callers in this process that wait for the key."""
        call.go_by(self._bypass)
        return self._value(call, await call.result())

    async def _probe(self, key: Key) -> None:
        with self._policy.probing():
            await self._read_again(key)

    async def _read_again(self, key: Key) -> Any:
        """Return the stored value of a key of the map or `ABSENT`, and count neither a hit nor a miss."""
        encoded = await self._requests.ask(reads.cached(self._view.handle, key))
        return self._view.handle.decoded(encoded, ABSENT, self.plan.codec)

    # -- old values --------------------------------------------------------------------------

    async def _serve_old(
        self, call: FunctionCall, entry: CacheEntry[Any], freshness: Freshness
    ) -> Any:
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
            refresh = await self._start_reload(call, min_ttl, freshness)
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
        return entry.value if value is ABSENT else value

    async def _start_reload(
        self, call: FunctionCall, min_ttl: float, freshness: Freshness
    ) -> Refresh | None:
        """Start a reload in the background, and return what the caller may wait for.

        Inside a transaction it starts at the commit, because a rollback may make its arguments wrong. A
        caller that would wait then gets a load that stores nothing.
        """
        later = call.again()  # This call may go on to a load of its own.

        async def reload() -> tuple[FunctionCall, Any]:
            return call, await self._try_reload(later, min_ttl)

        asks = call.waits_for_commit and "django.db" in sys.modules
        if not asks or not (transactions := await transactions_of_caller(blocks=call.blocks)):
            return self._run_soon(call.key, reload)
        start = partial(copy_context().run, self._run_soon, call.key, reload)
        transactions.at_commit(start, None if call.blocks else running_loop())
        if not self.plan.settings.soft_timeout or freshness is not Freshness.STALE:
            return None
        return self._run_soon(
            f"unstored {call.key!r}", partial(self._load_unstored, call, call.again())
        )

    async def _load_unstored(
        self, starter: FunctionCall, call: FunctionCall
    ) -> tuple[FunctionCall, Any]:
        call.go_by(Bypass())
        with suppress(Exception):  # The reload after the commit reports it.
            return starter, self._value(call, await call.result())
        return starter, ABSENT

    async def _await_reload(self, call: FunctionCall, refresh: Refresh, seconds: float) -> Any:
        """Return the value after a background reload, or `ABSENT` if there is none within `seconds`."""
        if (outcome := await self._wait_for(refresh, seconds)) is ABSENT:
            return ABSENT
        starter, value = outcome
        if starter is call or value is ABSENT:
            return value
        # The reload began before this call. Only the cache knows whether it was invalidated in between.
        try:
            return await self._read_again(call.key)
        except FAULTS as error:
            self._policy.cache_failed(error)
            return ABSENT

    async def _try_reload(
        self, call: FunctionCall, min_ttl: float, expires_at: float = math.inf
    ) -> Any:
        """Reload a value. On an error, pause reloads of its key and return `ABSENT`.

        After `expires_at`, the caller has no old value to return, so an error ends the call like a miss.
        """
        call.is_reload = True
        try:
            return self._value(call, await call.result(min_ttl))
        except Exception as error:  # The function may raise anything.
            if self.plan.settings.clock.monotonic() >= expires_at:
                if self.plan.is_fault(error):
                    return await self._serve_after_failed_load(call, error)
                self.counts.misses += 1
                raise
            if self.plan.is_fault(error):
                self._policy.cache_failed(error)
            self._policy.reload_failed(call.key, error)
            return ABSENT

    @abstractmethod
    def _run_soon(self, key: Key | None, work: Work) -> Refresh | None:
        """Run the reload of `key`, or the probe for None, in the background unless it already runs.

        Returns its task or future, or None if `REFRESHES_MAX` reloads are running.
        """

    @abstractmethod
    async def _wait_for(self, refresh: Refresh, seconds: float) -> Any:
        """Return the result of background work, or `ABSENT` if it is cancelled or takes over `seconds`."""


def _judged(policy: FreshnessPolicy, entry: CacheEntry[Any]) -> Any:
    """Return the value of an entry if it is fresh, and otherwise a `Due`."""
    freshness = policy.judge(entry)
    return entry.value if freshness is Freshness.FRESH else Due(entry, freshness)


def _unknown(key: Key, absent: object) -> object:
    return UNKNOWN
