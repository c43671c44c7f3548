"""`Plan`: what is known of a decorated function before its calls."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

from cache.decorator.arguments import Arguments
from cache.decorator.fingerprints import code_digest, fingerprint_of
from cache.decorator.identity import Definition
from cache.decorator.keys import KeyMaker, Template
from cache.decorator.options import CachedSettings
from cache.decorator.policy import FAULTS, FreshnessPolicy
from cache.errors import CodecError, ConfigError
from cache.features.handle import Codec
from cache.features.views import View
from cache.values.codec import key_notes_on
from cache.values.keys import Key
from cache.values.sharing import check_reusable, private_copy

Args = tuple[Any, ...]  # Any: arguments and results of functions of any kind, in this whole module
Kwargs = dict[str, Any]


class Plan:
    """Builds the keys and tags of one function's calls, converts its results, and holds its policy.

    Args:
        function: the decorated function.
        settings: the validated options.
        is_method: whether the first parameter is `self` or `cls`.
        view: the cache of the results.
    """

    def __init__(
        self, function: Callable[..., Any], settings: CachedSettings, *, is_method: bool, view: View
    ) -> None:
        self.function = function
        self.name: str = getattr(function, "__qualname__", None) or repr(type(function))
        self.settings = settings
        self.is_method = is_method
        self.policy = FreshnessPolicy(settings, self.name)
        self.view, handle = view, view.handle
        self._check_lifetime()
        full_name = f"{getattr(function, '__module__', None)}.{self.name}"
        handle.functions.follow(self.policy, full_name, self.policy.counts.for_operators)
        self.row_ttl = self.policy.row_ttl(view.ttl)
        self._arguments = Arguments(function, self.name, is_method=is_method)
        keys = KeyMaker(
            function, self._arguments, settings.key, is_method=is_method, is_local=handle.is_private
        )
        code = code_digest(function, settings)
        if settings.key is None:
            keys.claim_name(Definition(function, settings.storage), code, view)
        self.fingerprint = fingerprint_of(view.names, keys.identity, code)
        self.key_start, self.owns_key_start = keys.start, settings.key is None
        """The text with which all its keys begin, and whether no other function's do."""
        typed = None
        if handle.needs_types:
            from cache.decorator.results import ResultType  # noqa: PLC0415  # heavy

            if (result := ResultType(function, self.name)).is_needed():
                typed = Codec(result.encode, result.decode)
        self._noting_codec = partial(
            handle.fingerprinted, self.fingerprint, typed, copies=settings.copy
        )
        self.codec = self._noting_codec()
        self._members = keys.members
        self.key = keys.maker()
        self.spelling_tags = keys.spelling_tags
        self._tags = [Template("tags", tag, self._arguments) for tag in settings.tags]
        self.has_tags = bool(self._tags) or keys.tags_spellings
        self.copy = partial(self._arguments.copy, set(keys.names))
        """Copies the lists, dicts and sets among the arguments that are part of the key."""
        self._key_parameters = {name.partition(".")[0] for name in keys.names}
        self._function_errors: WeakSet[BaseException] = WeakSet()

    def _check_lifetime(self) -> None:
        """Raise `ConfigError` if a new value may look stale, because its age follows from its ttl."""
        ttl, grace = self.settings.ttl, self.settings.grace
        if not isinstance(ttl, float):
            return
        if grace and self.view.handle.shortest_lifetime(ttl + grace) <= grace:
            raise ConfigError(
                f"{self.name}: the cache's jitter would make new values stale; shorten "
                "stale and stale_if_error, or remove that option from the cache"
            )

    def codec_for(self, args: Args, kwargs: Kwargs) -> Codec:
        """Return the codec of a call. Its result outlasts no renumbering of an enum that is in its key."""
        notes = key_notes_on(self._members(args, kwargs))
        return self._noting_codec(notes) if notes else self.codec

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

    def tags(self, args: Args, kwargs: Kwargs) -> tuple[str, ...]:
        """Return the tags of a call's value."""
        tags = self.spelling_tags(args, kwargs)
        if self._tags:
            values = self._arguments.bind(*args, **kwargs)
            tags = [template.fill(values) for template in self._tags] + tags
        return tuple(tags)

    def group_tags(self) -> list[str]:
        """Return the tags that all values of the function have."""
        return [template.fill(()) for template in self._tags if not template.names]

    def for_caller(self, value: Any) -> Any:
        """Return one caller's own copy of a result that has no encoding, unless `copy` is False.

        Raises:
            CodecError: a part of the result can be used only once, or it is nested too deeply to copy.
        """
        try:
            return private_copy(value) if self.settings.copy else value
        except CodecError as error:
            raise CodecError(f"{self.name}(): {error}") from None
        except RecursionError:
            raise CodecError(
                f"{self.name}(): the result is too deep to copy; pass copy=False"
            ) from None

    def check_reusable(self, value: object) -> None:
        """Raise `CodecError` if a result can be used only once."""
        try:
            check_reusable(value)
        except CodecError as error:
            if inspect.iscoroutine(value):
                value.close()
            raise CodecError(f"{self.name}(): {error}") from None

    def describes(self, key: Key, args: Args, kwargs: Kwargs) -> bool:
        """Return whether a key still describes the arguments. Objects among them are not copied."""
        try:
            return self.key(args, kwargs) == key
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
