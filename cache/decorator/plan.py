"""`Plan`: what is known of a decorated function before its calls, each of which is a `Call`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet

from cache.decorator.arguments import Arguments
from cache.decorator.identity import Definition
from cache.decorator.keys import KeyMaker, Template
from cache.decorator.options import Settings
from cache.decorator.policy import FAULTS, Freshness, Policy
from cache.errors import CodecError, ConfigError
from cache.features.loads.flights import Loaded
from cache.values.durations import DEFAULT
from cache.values.entries import ABSENT, CacheEntry
from cache.values.keys import Key
from cache.values.sharing import Copier, check_reusable, copier

if TYPE_CHECKING:
    from cache.decorator.results import ResultType

Args = tuple[Any, ...]  # Any: arguments and results of functions of any kind, in this whole module
Kwargs = dict[str, Any]


@dataclass(slots=True)
class Call:
    """One call of the function: its arguments and its cache key."""

    args: Args
    kwargs: Kwargs
    copy: Callable[[Args, Kwargs], tuple[Args, Kwargs]]
    key: Key
    found: Any = ABSENT
    """The outcome of its read: `ABSENT`, `UNKNOWN` without a read, a `Due` value, or the cache's error."""
    is_copied: bool = False
    fault: Exception | None = None
    """The last error of a request inside `get_or_set`, which may have returned a value nevertheless."""

    def copy_arguments(self) -> None:
        """Copy lists, dicts and sets before other code can change them. The key describes their contents."""
        if not self.is_copied:
            self.is_copied = True
            self.args, self.kwargs = self.copy(self.args, self.kwargs)


class Due(NamedTuple):
    """A cached value that is to be reloaded."""

    entry: CacheEntry[Any]
    freshness: Freshness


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
        self.reads_copy: bool = getattr(self.root, "copies_values", False)
        """Whether each read returns a new object, as that of a cache that decodes its values."""
        self._encodes = self.root is not None and self.root._needs_types()
        self.result: ResultType | None = None
        """Converts results by the return annotation. None if the cache takes them as they are."""
        if self._encodes:
            from cache.decorator.results import ResultType  # noqa: PLC0415  # heavy

            result = ResultType(function, self.name)
            self.result = result if result.is_needed() else None
        self._arguments = Arguments(function, self.name, is_method=is_method)
        keys = KeyMaker(
            function, self._arguments, settings.key, is_method=is_method, is_local=is_local
        )
        if settings.key is None and self.root is not None:
            keys.claim_name(Definition(function, settings.storage), inner)
        self.key = keys.make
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

    def key_for(self, args: Args, kwargs: Kwargs) -> Key:
        """Return the key of a call, which may omit the arguments that the key template does not name."""
        complete = self._arguments.complete(self._key_parameters, args, kwargs)
        return self.key(args, complete)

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
        tags = self.spelling_tags(call.args, call.kwargs)
        if not self._tags:
            return tags
        values = self._arguments.bind(*call.args, **call.kwargs)
        return [template.fill(values) for template in self._tags] + tags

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
        return self._copier(value)() if self.settings.copy else value

    def _copier(self, value: object, *, is_deep: bool = True) -> Any:
        """Return the `copier` of a result, or None unless `is_deep`.

        Raises:
            CodecError: the result can be used only once, or is nested too deeply to copy.
        """
        try:
            return copier(value) if is_deep else check_reusable(value)
        except CodecError as error:
            if inspect.iscoroutine(value):
                value.close()
            raise CodecError(f"{self.name}(): {error}") from None
        except RecursionError:
            raise CodecError(
                f"{self.name}(): the result is too deep to copy; pass copy=False"
            ) from None

    def finish(self, load: Load, made: Any, started_at: float) -> Loaded[Any]:
        """Return the function's result as the cache stores it, and record it in `load`.

        The result is not stored if the key no longer describes the arguments.
        """
        value, ttl, tags, store = made, DEFAULT, (), True
        if isinstance(made, Loaded):
            value, ttl, tags, store = made.value, made.ttl, made.tags, made.store  # type: ignore[assignment]
        # A cache that encodes plain data takes its own copy at once.
        is_copied = self.settings.copy and (load.is_kept or not self._encodes)
        if (copy := self._copier(value, is_deep=is_copied)) is not None:
            value = copy()
        if self.result is None:
            load.copy = copy
        else:
            value = self.result.to_data(value)
        if value is None and self.settings.skip_none:
            store = False
        self.policy.load_seconds = self.settings.clock.monotonic() - started_at
        store = store and self._has_same_key(load.call)
        load.loaded = Loaded(value, self.policy.lifetime(value, ttl), tags, store)
        return load.loaded

    def _has_same_key(self, call: Call) -> bool:
        """Return whether the key still describes the arguments. Objects among them are not copied."""
        try:
            return self.key(call.args, call.kwargs) == call.key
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

    __slots__ = ("call", "copy", "is_kept", "is_private", "is_reload", "loaded")

    def __init__(self, call: Call) -> None:
        call.copy_arguments()
        self.call = call
        self.is_reload = False
        """Whether the key may have an old value that the result replaces."""
        self.loaded: Loaded[Any] | None = None
        """The last result. Stays None if another caller's load provided the value."""
        self.copy: Copier | None = None
        """Makes further copies of that result's value."""
        self.is_private = False
        """Whether the cache has returned a new object for that result."""
        self.is_kept = False
        """Whether the result waits for a commit before it is stored."""

    def arguments(self) -> tuple[Args, Kwargs]:
        """Return new copies of the arguments for one run, because the function may change them."""
        return self.call.copy(self.call.args, self.call.kwargs)
