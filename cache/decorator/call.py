"""`FunctionCall`: one call of a cached function that was no plain hit. It is the load of its value."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from inspect import isawaitable
from typing import Any, ClassVar, Final, Self, cast

from cache.decorator.arguments import ATOMS, COPIED
from cache.decorator.plan import Args, Kwargs, Plan
from cache.decorator.pools import load_pool
from cache.features.backend import Backend
from cache.features.entries.operations import DropEntry
from cache.features.loads.bypass import Bypass
from cache.features.loads.loader import Load
from cache.features.loads.results import Loaded, Result
from cache.features.loads.waits import Waits
from cache.features.requests import DIRECT, Requests
from cache.runtime.threads import in_thread
from cache.store.addresses import At
from cache.values.durations import DEFAULT
from cache.values.keys import Key, Ttl, check_tags
from cache.values.sharing import REUSABLE

# Any: arguments and results of functions of any kind, in this whole module.

PLAIN: Final = frozenset(ATOMS)


class FunctionCall(Load):
    """The call of a sync function by a blocking caller.

    Args:
        plan: the function.
        requests: the way to its cache.
        key: the key of the call in that cache.
        args, kwargs: its arguments.
        found: the outcome of its read: `ABSENT`, `UNKNOWN` without one, a `Due` value, or the cache's error.
    """

    is_blocking: ClassVar[bool] = True
    is_reload = False
    """Whether the key may have an old value that the result replaces."""
    made: Result | None = None
    """The result, if this call has run the function."""
    _bypass_at: At | None = None
    _has_containers = False

    def __init__(
        self, plan: Plan, requests: Requests, key: Key, args: Args, kwargs: Kwargs, found: Any
    ) -> None:
        view = plan.view
        outer = view.outer(key) if view.prefix else key
        is_plain = not kwargs and PLAIN.issuperset(map(type, args))
        codec = plan.codec if is_plain else plan.codec_for(args, kwargs)
        super().__init__(view.handle, outer, codec, plan.row_ttl, requests, self.is_blocking)
        if kwargs or not COPIED.isdisjoint(map(type, args)):
            # The key describes their contents, which other code may change from now on.
            self._has_containers, (args, kwargs) = True, plan.copy(args, kwargs)
        self.plan, self.own_key, self.args, self.kwargs, self.found = plan, key, args, kwargs, found
        self.waits_for_commit, self.grace = plan.settings.on_commit, plan.settings.grace

    def again(self) -> Self:
        """Return a new call with the same arguments, for the background."""
        return type(self)(self.plan, self.requests, self.own_key, self.args, self.kwargs, None)

    def go_by(self, bypass: Bypass) -> None:
        """Load without the cache from now on."""
        self.backend, self._bypass_at = cast(Backend, bypass), bypass.at(self.key)
        self.requests, self.database, self.is_reload = DIRECT, None, False

    def locate(self) -> At:
        """Fill in the tags, and return the key's address. What the cache refuses raises, as its fault."""
        if self.plan.has_tags:
            tags = self.plan.tags(self.args, self.kwargs)
            self.tags = tags if self._bypass_at else check_tags(tags)
        return self._bypass_at or self.handle.at(self.key)

    async def make(self) -> Result:
        """Run the function, and return its value with the time to live and tags."""
        plan, policy = self.plan, self.plan.policy
        policy.counts.loads += 1
        started_at = plan.settings.clock.monotonic()
        args, kwargs = self.args, self.kwargs
        if self._has_containers:  # The function may change them.
            args, kwargs = plan.copy(args, kwargs)
        try:
            if self.is_blocking:
                value = plan.function(*args, **kwargs)
            else:
                value = await self.run(args, kwargs)
            if type(value) not in REUSABLE:
                plan.check_reusable(value.value if isinstance(value, Loaded) else value)
        except Exception as error:
            plan.count_error(error)
            raise
        finally:
            took = plan.settings.clock.monotonic() - started_at
            policy.counts.load_seconds += took
        ttl: Ttl = DEFAULT
        loaded, stores = value, True
        if isinstance(loaded, Loaded):
            value, ttl, stores = loaded.value, loaded.ttl, loaded.store
        policy.load_seconds = took
        if value is None and plan.settings.skip_none:
            stores = False
        stores = stores and plan.describes(self.own_key, self.args, self.kwargs)
        seconds = policy.lifetime(value, ttl, plan.view.ttl)
        made = self.made = self.result_of(value, seconds, self.tags, stores)
        if loaded is not value and self._bypass_at is None:
            made.tags = loaded.checked_tags(self.tags)
        if self.is_reload and not stores and not self.transactions:
            # This is part of the shared load, because its first caller may leave, or return after the others.
            forget = DropEntry(self.locate(), keeps_load=True)
            await self.requests.ask(self.backend.run(forget), is_write=True)
        return made

    async def run(self, args: Args, kwargs: Kwargs) -> Any:
        """Return the function's result for an async caller."""
        raise NotImplementedError


class AsyncCall(FunctionCall):
    """The call of an async function."""

    is_blocking = False

    async def run(self, args: Args, kwargs: Kwargs) -> Any:
        """Await the function. Only once, because an ORM row may await to itself."""
        made = self.plan.function(*args, **kwargs)
        return await made if isawaitable(made) else made


class ThreadCall(FunctionCall):
    """The call of a sync function by an async caller. It would block the loop, and so has a thread."""

    is_blocking = False

    async def run(self, args: Args, kwargs: Kwargs) -> Any:
        """Run the function in its pool."""
        function = self.plan.function
        pool = load_pool(f"{getattr(function, '__module__', None)}.{self.plan.name}", self.key)
        waits, run = Waits(self.key), partial(_run_blocking, function, *args, **kwargs)
        with waits.awaited():
            with waits.running():
                running = in_thread(copy_context().run, run, pool=pool)
            made = await running
        return await made if isawaitable(made) else made


def _run_blocking(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function in a thread of its pool. Replace an exception that the event loop cannot carry.

    `SystemExit` and `KeyboardInterrupt` would stop the loop, and `StopIteration` would hang the waiters.
    """
    try:
        return function(*args, **kwargs)
    except BaseException as error:
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
