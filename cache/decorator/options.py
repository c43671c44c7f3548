"""The decorator's options, as users write them (`CachedOptions`) and after validation (`CachedSettings`)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final, TypedDict

from cache.errors import ConfigError
from cache.runtime.clock import Clock, SystemClock
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.keys import TAGS_MAX, Key, Ttl

TIMEOUT: Final = 1.0
"""Default timeout in seconds: far above a healthy cluster's latency, and short for a waiting person."""


class CachedOptions(TypedDict, total=False):
    """The keyword arguments of `cached`."""

    ttl: Ttl
    """How long a value is fresh; by default, the cache's own time to live."""
    key: str | Callable[..., Key] | None
    """Template such as "profile:{user_id}", or a function of the same arguments that returns the key. By
    default module, qualified name and all arguments."""
    version: str | int | None
    """Replaces the digest of the function's code, by which a result of other code counts as a miss. Change
    it when the results change, as after an edit of something that the function calls.
    """
    tags: Sequence[str]
    """Templates for the tags of each value; see `Cache.invalidate_tags`."""
    stale: Ttl
    """How long after `ttl` calls still return the old value, while one task reloads it."""
    stale_if_error: Ttl
    """How long after `ttl` calls return the old value if the function raises; at least `stale`."""
    soft_timeout: Ttl
    """How long a call waits for the reload of a stale value before it returns the old one."""
    early: float
    """XFetch's beta. Above 0, a value is reloaded at a random time shortly before it expires; slower
    functions reload earlier. 1 is a good choice, and higher values reload earlier.
    """
    skip_none: bool
    """Do not store None."""
    none_ttl: Ttl
    """How long a result of None is fresh. With this option, None is never returned stale."""
    jitter: float
    """Largest fraction, from 0 to 1, by which `ttl` is shortened at random."""
    timeout: Ttl
    """How long to wait for each response of the cache before continuing without it. It does not limit a
    load. The default is 1 second. None leaves only the cache's own timeout. A blocking cache rejects this
    option.
    """
    copy: bool
    """Give each caller its own copy of containers, dataclasses, models and web responses. The default is
    True. False makes local hits of large results faster, and is safe if no caller changes them.
    """
    on_commit: bool
    """Inside Django's `atomic`, give a result only to its caller, and store it at the commit.
    The default is True. False suits a function whose result does not depend on the database.
    """
    clock: Clock
    """Measures load durations and pauses; for tests."""
    rng: Random
    """The randomness for `early` and `jitter`; for tests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CachedSettings:
    """Validated options. Durations are in seconds."""

    ttl: float | Default | None
    key: str | Callable[..., Key] | None
    version: str | int | None
    tags: tuple[str, ...]
    stale: float
    grace: float
    """How long a value is kept after `ttl`: the larger of `stale` and `stale_if_error`."""
    soft_timeout: float
    early: float
    skip_none: bool
    none_ttl: float | None
    jitter: float
    timeout: float | None
    copy: bool
    on_commit: bool
    clock: Clock
    rng: Random

    @property
    def needs_entry(self) -> bool:
        """Whether serving a hit requires its remaining time to live."""
        return self.grace > 0 or self.early > 0

    @property
    def storage(self) -> tuple[object, ...]:
        """The options that shape a stored value. Functions may share values only if these are equal."""
        return self.ttl, self.grace, self.none_ttl, self.skip_none, set(self.tags), self.copy


def check_options(options: CachedOptions) -> CachedSettings:
    """Validate the options.

    Raises:
        ConfigError: an option is out of range or contradicts another.
        TypeError: an option is unknown.
    """
    unknown = sorted(options.keys() - CachedOptions.__annotations__.keys())
    if unknown:
        known = ", ".join(CachedOptions.__annotations__)
        raise TypeError(f"cached() has no option {unknown[0]!r}; it has: {known}")
    ttl = options.get("ttl", DEFAULT)
    stale = _seconds("stale", options.get("stale"))
    settings = CachedSettings(
        ttl=ttl if isinstance(ttl, Default) else _parsed("ttl", ttl),
        key=options.get("key"),
        version=options.get("version"),
        tags=_checked_tags(options.get("tags", ())),
        stale=stale,
        grace=max(stale, _seconds("stale_if_error", options.get("stale_if_error"))),
        soft_timeout=_seconds("soft_timeout", options.get("soft_timeout")),
        early=options.get("early", 0.0),
        skip_none=options.get("skip_none", False),
        none_ttl=_seconds("none_ttl", options.get("none_ttl")) or None,
        jitter=options.get("jitter", 0.0),
        timeout=_parsed("timeout", options.get("timeout", TIMEOUT)),
        copy=options.get("copy", True),
        on_commit=options.get("on_commit", True),
        clock=options.get("clock") or SystemClock(),
        rng=options.get("rng") or Random(),
    )
    _check_together(settings)
    return settings


def _parsed(name: str, ttl: Ttl) -> float | None:
    if isinstance(ttl, Default):
        raise ConfigError(f"{name}: DEFAULT has no meaning here")
    try:
        return parse_ttl(ttl)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from error


def _seconds(name: str, ttl: Ttl) -> float:
    return _parsed(name, ttl) or 0.0


def _checked_tags(tags: Sequence[str]) -> tuple[str, ...]:
    if isinstance(tags, str):
        raise ConfigError(f"tags={tags!r}: a list is needed, as in tags=[{tags!r}]")
    if len(tags) > TAGS_MAX:
        raise ConfigError(f"tags: {len(tags)} of them; a value has at most {TAGS_MAX}")
    for tag in tags:
        if not isinstance(tag, str) or not tag:
            raise ConfigError(f"tags: {tag!r} is not text, or empty")
    return tuple(tags)


def _check_together(settings: CachedSettings) -> None:
    if not isinstance(settings.version, str | int | None):
        raise ConfigError(f"version={settings.version!r:.80}: must be text or an integer")
    if not 0 <= settings.early < math.inf:
        raise ConfigError(f"early={settings.early!r}: must be 0 or more")
    if not 0 <= settings.jitter <= 1:
        raise ConfigError(f"jitter={settings.jitter!r}: must be a share from 0 to 1")
    if settings.skip_none and settings.none_ttl is not None:
        raise ConfigError("none_ttl: with skip_none, None is not stored at all")
    if settings.soft_timeout and not settings.stale:
        raise ConfigError("soft_timeout: applies only to stale values; stale= is missing")
    if isinstance(settings.ttl, float):
        return
    for name, needs_ttl in (
        ("stale or stale_if_error", settings.grace > 0),
        ("early", settings.early > 0),
        ("jitter", settings.jitter > 0),
    ):
        if needs_ttl:
            raise ConfigError(f"{name}: needs a ttl= of the decorator's own, which is not None")
