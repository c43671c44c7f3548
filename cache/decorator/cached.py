"""The `cached` decorator and its results: `Cached` for async caches, `BlockingCached` for blocking ones.

Both are callables with the signature of the function. In a class they bind like the function would, and all
bound copies share one state.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from types import MethodType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Never,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from cache.decorator.blocking import BlockingCalls
from cache.decorator.call import FunctionCall
from cache.decorator.calls import AsyncCalls
from cache.decorator.options import CachedOptions, CachedSettings, check_options
from cache.decorator.plan import Args, Plan
from cache.decorator.policy import CacheInfo
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.features.loads.results import Loaded
from cache.features.views import View
from cache.runtime.coroutines import AsyncCallable
from cache.values.keys import Key

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
S = TypeVar("S")
Calls = TypeVar("Calls", AsyncCalls, BlockingCalls)
AnyFunction = Callable[..., Any]  # Any: decorators take functions of any kind


class AsyncCache(Protocol):
    """A `Cache`, which lies above this layer."""

    _view: View

    async def __aenter__(self) -> object:
        """Distinguishes an async cache from a blocking one, whose other methods have the same names."""


class BlockingCache(Protocol):
    """A `SyncCache`."""

    _view: View

    def __enter__(self) -> object:
        """Distinguishes it from an async cache."""


class Decorated(Generic[Calls]):
    """Base of `Cached` and `BlockingCached`: copies the function's metadata and binds like a method."""

    def __init__(self, calls: Calls, wrapper: type | None) -> None:
        self._calls: Calls = calls
        self._wrapper = wrapper  # classmethod or staticmethod, if the function had one
        self._bound: tuple[Any, ...] = ()  # Any: the `self` or `cls` this is bound to
        function = calls.plan.function
        for name in functools.WRAPPER_ASSIGNMENTS:
            if hasattr(function, name):
                setattr(self, name, getattr(function, name))
        # Frameworks mark functions with attributes, such as Django's `csrf_exempt`.
        for name, value in getattr(function, "__dict__", {}).items():
            if not name.startswith("__") and not hasattr(self, name):
                setattr(self, name, value)

    def __repr__(self) -> str:
        return f"<cached {self._calls.plan.name} over {self._calls.plan.view.handle!r}>"

    def __eq__(self, other: object) -> bool:
        """Compare like bound methods, because each access of a method makes a new object."""
        if not isinstance(other, Decorated):
            return NotImplemented
        return self._identity() == other._identity()

    def __hash__(self) -> int:
        return hash(self._identity())

    def _identity(self) -> tuple[int, ...]:
        return id(self._calls), *map(id, self._bound)

    def __reduce__(self) -> str | tuple[object, ...]:
        """Pickle and copy by name, like a function or a bound method."""
        name = self._calls.plan.name
        return (getattr, (*self._bound, name.rpartition(".")[2])) if self._bound else name

    @property
    def __isabstractmethod__(self) -> bool:
        return getattr(self._calls.plan.function, "__isabstractmethod__", False)

    def __set_name__(self, owner: type, name: str) -> None:
        plan = self._calls.plan
        place = f"{owner.__module__}.{owner.__qualname__}."
        function_place = f"{plan.function.__module__}.{plan.name}"
        # A function that is defined elsewhere and only assigned in the class keeps its keys.
        if self._wrapper is None and not plan.is_method and function_place.startswith(place):
            self._calls.use_plan(Plan(plan.function, plan.settings, is_method=True, view=plan.view))

    def cache_info(self) -> CacheInfo:
        """Return the counts of this process. For a method, they cover all instances."""
        return self._calls.counts.snapshot()

    def _bind(self, instance: object, owner: type | None) -> Self:
        if self._wrapper is classmethod:
            instance = owner
        if instance is None or self._wrapper is staticmethod or self._bound:
            return self
        bound = object.__new__(type(self))
        bound.__dict__ = self.__dict__.copy()
        bound._bound = (instance,)
        return bound

    def _with_receiver(self, args: Args) -> Args:
        """Return the arguments of `invalidate` and the like, including a method's `self` or `cls`."""
        if not self._bound and args:
            self._calls.plan.check_instance(args[0])
        return self._bound + args

    def _function(self) -> AnyFunction:
        function = self._calls.plan.function
        return MethodType(function, self._bound[0]) if self._bound else function


class Cached(Decorated[AsyncCalls], AsyncCallable, Generic[P, R]):
    """A function whose results are stored in a `Cache`. Its calls must be awaited."""

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the value for these arguments, from the cache or from the function.

        Raises:
            CodecError: an argument cannot be part of a key, or the result can be used only once.
            ClosedError: the cache was closed.
            Exception: the function's own error, if there is no stale value to return.
        """
        found: Any = self._calls.look(self._bound + args, kwargs)
        value: R = await self._calls.serve(found) if type(found) is self._calls.call_type else found
        return value

    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Self: ...
    @overload
    def __get__(
        self: Cached[Concatenate[S, Q], R], instance: S, owner: type | None = None
    ) -> Cached[Q, R]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Cached[..., Any]:
        """Bind to an instance or class, like a method."""
        return self._bind(instance, owner)

    @property
    def __wrapped__(self) -> Callable[P, Coroutine[Any, Any, R]]:  # Any: as asyncio has it
        """The undecorated function. A sync function stays sync."""
        return self._function()

    async def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Remove the value for these arguments; return whether it was present.

        A running load is not stored, but the callers that already wait for it get its result.

        Raises:
            CacheError: the cache failed, and the value may still be present.
        """
        return await self._calls.invalidate(self._with_receiver(args), kwargs)

    async def invalidate_all(self) -> int:
        """Remove all values that have one of the decorator's tags without fields; return how many.

        Without such a tag, it does what `cache_clear` does.
        """
        return await self._calls.invalidate_all()

    async def cache_clear(self) -> int:
        """Remove the values of all calls of this function; return how many. It takes a scan."""
        return await self._calls.clear()

    async def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Reload, store and return the value for these arguments. Until then, other calls get the old one.

        The value comes from a load that begins after this call, which first waits for a running one.
        With a default key above a wrapper that takes `*args` or `**kwargs`, it removes the old value first.
        """
        value: R = await self._calls.refresh(self._with_receiver(args), kwargs)
        return value

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the key of the value for these arguments in the cache."""
        return self._calls.plan.key_for(self._with_receiver(args), kwargs)

    async def close(self) -> None:
        """Cancel background reloads, as closing the cache does. Idempotent. The function stays usable."""
        await self._calls.close()


class BlockingCached(Decorated[BlockingCalls], Generic[P, R]):
    """A sync function whose results are stored in a blocking cache. Thread-safe."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the value for these arguments. Raises the same errors as a call of `Cached`."""
        found: Any = self._calls.look(self._bound + args, kwargs)
        value: R = drive(self._calls.serve(found)) if type(found) is FunctionCall else found
        return value

    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Self: ...
    @overload
    def __get__(
        self: BlockingCached[Concatenate[S, Q], R], instance: S, owner: type | None = None
    ) -> BlockingCached[Q, R]: ...
    def __get__(self, instance: object, owner: type | None = None) -> BlockingCached[..., Any]:
        """Bind to an instance or class, like a method."""
        return self._bind(instance, owner)

    @property
    def __wrapped__(self) -> Callable[P, R]:
        """The undecorated function."""
        return self._function()

    def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Remove the value for these arguments; return whether it was present."""
        return drive(self._calls.invalidate(self._with_receiver(args), kwargs))

    def invalidate_all(self) -> int:
        """Remove all values that have one of the decorator's tags without fields; return how many.

        Without such a tag, it does what `cache_clear` does.
        """
        return drive(self._calls.invalidate_all())

    def cache_clear(self) -> int:
        """Remove the values of all calls of this function; return how many. It takes a scan."""
        return drive(self._calls.clear())

    def refresh(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Reload, store and return the value for these arguments. Until then, other calls get the old one.

        The value comes from a load that begins after this call, which first waits for a running one.
        """
        value: R = drive(self._calls.refresh(self._with_receiver(args), kwargs))
        return value

    def key_for(self, /, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the key of the value for these arguments in the cache."""
        return self._calls.plan.key_for(self._with_receiver(args), kwargs)

    def close(self) -> None:
        """Cancel queued reloads and wait for running ones. The function stays usable."""
        self._calls.close()


# Pydantic takes an unknown object in a model's body for a field without a type, and rejects the model. It
# exempts the classes of `functools`, and offers other decorators no way to declare a method.
class _CachedMethod(Cached[P, R]):
    __module__ = "functools"


class _BlockingCachedMethod(BlockingCached[P, R]):
    __module__ = "functools"


if TYPE_CHECKING:
    # Type checkers do not show a descriptor that it wraps a class method. These types treat a function whose
    # first parameter is a class as a class method, which also binds when it is accessed on the class.
    class _OfClass(Cached[Concatenate[type[S], P], R], Generic[S, P, R]):
        def __get__(  # type: ignore[override]  # Also binds on the class.
            self, instance: object, owner: type | None = None
        ) -> Cached[P, R]: ...

    class _BlockingOfClass(BlockingCached[Concatenate[type[S], P], R], Generic[S, P, R]):
        def __get__(  # type: ignore[override]  # Also binds on the class.
            self, instance: object, owner: type | None = None
        ) -> BlockingCached[P, R]: ...


class AsyncDecorator:
    """Wraps functions in `Cached`, with the options given to `cached`."""

    def __init__(self, cache: AsyncCache, settings: CachedSettings) -> None:
        self._cache = cache
        self._settings = settings

    @overload
    def __call__(
        self, function: Callable[Concatenate[type[S], P], Awaitable[R]]
    ) -> _OfClass[S, P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Awaitable[Loaded[R]]]) -> Cached[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Awaitable[R]]) -> Cached[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Loaded[R]]) -> Cached[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R]) -> Cached[P, R]: ...
    def __call__(self, function: AnyFunction) -> Cached[..., Any]:
        """Return the cached version of `function`.

        Raises:
            ConfigError: the key or the tags do not fit the function.
            TypeError: `function` is a generator, a class, or not callable.
        """
        plan, wrapper = _planned(function, self._settings, self._cache)
        calls = AsyncCalls(plan, is_async=_is_async(plan.function))
        return (_CachedMethod if plan.is_method or wrapper else Cached)(calls, wrapper)


class BlockingDecorator:
    """Wraps sync functions in `BlockingCached`, with the options given to `cached`."""

    def __init__(self, cache: BlockingCache, settings: CachedSettings) -> None:
        self._cache = cache
        self._settings = settings

    @overload
    def __call__(
        self, function: Callable[Concatenate[type[S], P], R]
    ) -> _BlockingOfClass[S, P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Loaded[R]]) -> BlockingCached[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R]) -> BlockingCached[P, R]: ...
    def __call__(self, function: AnyFunction) -> BlockingCached[..., Any]:
        """Return the cached version of `function`.

        Raises:
            ConfigError: the key or the tags do not fit the function.
            TypeError: `function` is async, a generator, a class, or not callable.
        """
        plan, wrapper = _planned(function, self._settings, self._cache)
        if _is_async(plan.function):
            raise TypeError(
                f"{plan.name} is async and {self._cache!r} blocks: use an async cache for it. In "
                "Flask, and in Django under WSGI, cache a sync function instead"
            )
        kind = _BlockingCachedMethod if plan.is_method or wrapper else BlockingCached
        return kind(BlockingCalls(plan), wrapper)


@overload
def cached(
    cache: AsyncCache,
    *misplaced: Never,
    **options: Unpack[CachedOptions],
) -> AsyncDecorator: ...
@overload
def cached(
    cache: BlockingCache, *misplaced: Never, **options: Unpack[CachedOptions]
) -> BlockingDecorator: ...
def cached(
    cache: AsyncCache | BlockingCache,
    *misplaced: Never,
    **options: Unpack[CachedOptions],
) -> AsyncDecorator | BlockingDecorator:
    """Return a decorator that stores function results in `cache`.

    With a `Cache`, the decorated function is async, and a sync function runs in a thread. With a blocking
    cache, the function must be sync and stays sync. `CachedOptions` describes the options.

    Guarantees:
        Consistency: eventual. A value is at most as old as `ttl` and `stale` allow. After `invalidate` or the
        invalidation of a tag, a running load is not stored, and later calls load again.
        One load: concurrent callers that miss the same key share one call of the function, across all
        processes that share the cache. Cancelling one caller does not affect the others. An error of the
        function reaches all waiting callers and is not stored.
        Under failure: if the cache rejects a request or does not respond within `timeout`, the function is
        called without it. Callers in one process share that call. Failures are counted, and logged
        once a minute. After three reads in a row without a response, calls skip the cache until it is back.
        Tested by: tests/unit/decorator.

    Raises:
        ConfigError: an option is out of range.
        TypeError: `cache` is not a cache, or an option is unknown or has no name.
    """
    if misplaced:
        raise TypeError(
            "cached needs parentheses and takes its options by name, as in @users.cached() or "
            "@users.cached(ttl='5m')"
        )
    settings = check_options(options)
    if not isinstance(getattr(cache, "_view", None), View):
        raise TypeError(
            f"cached() takes a cache first, as in @cached(users, ttl='5m'); got {cache!r}"
        )
    if hasattr(cache, "__aenter__"):
        return AsyncDecorator(cast(AsyncCache, cache), settings)
    if "timeout" in options:
        raise ConfigError(
            "timeout: for a time to live, write ttl=60. A blocking cache applies its own timeout to its "
            "calls, which is operation_timeout in the URL of a cluster"
        )
    return BlockingDecorator(cache, settings)


def _planned(
    function: Any,  # Any: checked here
    settings: CachedSettings,
    cache: AsyncCache | BlockingCache,
) -> tuple[Plan, type | None]:
    wrapper = type(function) if isinstance(function, (classmethod, staticmethod)) else None
    if wrapper is not None:
        function = function.__func__
    if not callable(function) or isinstance(function, type):
        raise TypeError(f"{function!r} is not a function; decorate functions and methods")
    inner = inspect.unwrap(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise TypeError(
            f"{getattr(function, '__qualname__', function)} is a generator, which can be read only "
            "once; return a list of what it yields"
        )
    is_method = wrapper is classmethod or (wrapper is None and _looks_like_method(function))
    return Plan(function, settings, is_method=is_method, view=cache._view), wrapper


def _looks_like_method(function: AnyFunction) -> bool:
    """Return whether a function is defined in a class and takes `self` or `cls`.

    `__set_name__` is more reliable, but Python does not call it through `@classmethod`.
    """
    place = getattr(function, "__qualname__", "").rpartition(".")[0]
    if not place or place.endswith("<locals>"):
        return False
    return next(iter(inspect.signature(function).parameters), None) in ("self", "cls")


def _is_async(function: AnyFunction) -> bool:
    if isinstance(function, Cached):
        return True
    call = getattr(function, "__call__", None)  # noqa: B004  # an object may have an async one
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(call)
