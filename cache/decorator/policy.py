"""The caching policy of one function: times to live, freshness, early reloads and counts.

A value is stored for `ttl` plus a grace period. Its remaining seconds determine its state:

    stored                          ttl                    stale            stale_if_error
      |------------- fresh ----------|-------- stale --------|------- spare -------|  absent
    left = ttl + grace            grace               grace - stale                0

Source of early reloads: XFetch, in "Optimal Probabilistic Cache Stampede Prevention" (Vattani, Chierichetti,
Lowenstein, 2015).
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from cache.decorator.options import CachedSettings
from cache.errors import NO_RESPONSE, IndeterminateError, LoaderError, RejectedError
from cache.runtime.logs import GuardedLogger
from cache.runtime.outages import KnownOutageError
from cache.store.counts import FunctionCalls
from cache.values.codec import UnusableKeyError
from cache.values.durations import DEFAULT, parse_ttl
from cache.values.entries import CacheEntry
from cache.values.keys import Key, Ttl

logger = GuardedLogger(__name__)

FAULTS: Final = (RejectedError, IndeterminateError, UnusableKeyError, LoaderError)
"""Errors that mean the cache failed. The decorator then calls the function without the cache.

With `LoaderError`, the cache failed to deliver the error that the function raised in another process.
"""

FAILED_READS_MAX: Final = 3
"""Consecutive reads without a response after which calls skip the cache."""
PROBE_PAUSE: Final = 1.0
"""Seconds between a failed read of a skipped cache and the next probe."""

LOG_INTERVAL: Final = 60.0
"""Seconds between two warnings of one function, because its calls may fail thousands of times a second."""
RETRY_PAUSE: Final = 1.0
"""Seconds between a failed reload of a key and the next attempt, to protect the source."""
PAUSES_MAX: Final = 1_000
"""Maximum number of paused keys. Beyond it, the oldest pause ends early."""
REFRESHES_MAX: Final = 1_000
"""Maximum background reloads of one function. Beyond it, stale values are returned without a reload."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheInfo:
    """Counts of one decorated function in this process. Its calls are `hits + stale + misses`."""

    hits: int
    """Calls that got a fresh value from the cache."""
    misses: int
    """Calls that waited for a load, their own or another caller's, or found the cache failing."""
    stale: int
    """Calls that got a stale value."""
    loads: int
    """Calls of the function itself, those in the background included."""
    errors: int
    """Loads that raised."""
    failures: int
    """Failures of the cache in calls, reloads and probes, and calls that skipped the cache."""


class Counts:
    """The mutable counters behind `CacheInfo`."""

    __slots__ = ("errors", "failures", "hits", "load_seconds", "loads", "misses", "stale")

    def __init__(self) -> None:
        self.hits = self.misses = self.stale = self.loads = self.errors = self.failures = 0
        self.load_seconds = 0.0

    def snapshot(self) -> CacheInfo:
        """Return the current counts."""
        return CacheInfo(**{name: getattr(self, name) for name in CacheInfo.__slots__})

    def for_operators(self) -> FunctionCalls:
        """Return the counts that the host adds up."""
        hits = self.hits + self.stale
        return FunctionCalls(hits, self.misses, self.loads, self.errors, self.load_seconds)


class Freshness(enum.Enum):
    """The state of a cached value, which determines how a call is served."""

    FRESH = "return it"
    EARLY = "return it, and reload in the background"
    STALE = "return it although it is stale, and reload in the background"
    SPARE = "load a new one, and return it only if that fails"
    EXPIRED = "load a new one, and never return it"


class FreshnessPolicy:
    """Decides freshness, times to live and reload pauses for one function, and logs its failures.

    Threads share it without a lock, because each change is one step, and a race only moves a pause.
    """

    def __init__(self, settings: CachedSettings, function_name: str) -> None:
        self.settings = settings
        self.counts = Counts()
        self.load_seconds = 0.0
        """How long the last load in this process took."""
        self.is_skipping = False
        """Whether calls skip the cache until it responds to a probe."""
        self._probe_at = 0.0
        self._failed_read_count = 0
        self._last_failed_call = 0  # The number of the last call whose read got no response.
        self._has_logged_unstorable = False
        self._function_name = function_name
        self._grace, self._early = settings.grace, settings.early
        self._logged_at = -math.inf
        self._paused_until: OrderedDict[Key, float] = OrderedDict()

    def judge(self, entry: CacheEntry[Any]) -> Freshness:  # Any: of any function
        """Return the freshness of an entry. With `early`, the result is partly random."""
        fresh_seconds = entry.ttl - self._grace
        if fresh_seconds >= 0:
            if self._early > 0 and fresh_seconds <= self._early_seconds():
                return Freshness.EARLY
            return Freshness.FRESH
        settings = self.settings
        if entry.ttl < 0 or (entry.value is None and settings.none_ttl is not None):
            return Freshness.EXPIRED
        if entry.ttl < settings.grace - settings.stale:
            return Freshness.SPARE
        return Freshness.STALE

    def _early_seconds(self) -> float:
        luck = 1.0 - self.settings.rng.random()  # above 0
        return self.load_seconds * self._early * -math.log(luck)

    def min_ttl(self, entry: CacheEntry[Any], freshness: Freshness) -> float:
        """Return the `min_ttl` for reloading `entry`.

        A value that another caller has just reloaded has more time left, so it is not loaded again.
        """
        if freshness is not Freshness.EARLY:
            return self.settings.grace
        assert isinstance(self.settings.ttl, float), "checked with the options"
        full_ttl = self.settings.ttl + self.settings.grace
        return entry.ttl + max(full_ttl - entry.ttl, 0.0) / 10 + 0.001

    def lifetime(self, value: object, ttl: Ttl, default: float | None) -> float | None:
        """Return the seconds for which a result is stored, as `View.seconds` does.

        `ttl` is the function's own choice or `DEFAULT`, and `default` is that of the cache.
        """
        settings = self.settings
        seconds = settings.none_ttl if value is None and settings.none_ttl else settings.ttl
        if ttl is not DEFAULT:
            seconds = parse_ttl(ttl)
        if not isinstance(seconds, float):
            return math.inf if seconds is None else default
        if settings.jitter > 0:
            # Keep the result positive even with a jitter of 1.
            seconds = max(seconds * (1 - settings.jitter * settings.rng.random()), seconds / 1_000)
        return seconds + self._grace

    def row_ttl(self, default: float | None) -> float | None:
        """Return the seconds for which a row is stored that a map loads from its database."""
        ttl = self.settings.ttl
        return ttl + self._grace if isinstance(ttl, float) else math.inf if ttl is None else default

    def cache_failed(self, error: Exception) -> None:
        """Count that the cache failed, and log it once per interval."""
        self.counts.failures += 1
        now = self.settings.clock.monotonic()
        if now - self._logged_at >= LOG_INTERVAL:
            self._logged_at = now
            logger.warning(
                "decorator.cache_failed function=%s error=%s failures=%d",
                self._function_name,
                type(error).__name__,
                self.counts.failures,
            )

    def log_unstorable(self, key: Key, error: Exception) -> None:
        """Log the function's first result that cannot be stored. The cache does not know the function."""
        if not self._has_logged_unstorable:
            self._has_logged_unstorable = True
            logger.warning(
                "decorator.result_unstorable function=%s key=%.200r error=%s",
                self._function_name,
                key,
                error,
            )

    def read_failed(self, error: Exception) -> None:
        """Count a call whose read failed. Begin to skip the cache after `FAILED_READS_MAX` in a row."""
        counts = self.counts
        counts.misses += 1
        self.cache_failed(error)
        if _has_waited(error):
            # The counts reveal a success in between, so a hit has nothing to reset.
            call = counts.hits + counts.stale + counts.misses
            is_next = call == self._last_failed_call + 1
            self._failed_read_count = self._failed_read_count + 1 if is_next else 1
            self._last_failed_call = call
            if self._failed_read_count >= FAILED_READS_MAX:
                self._skip_cache()

    def _skip_cache(self) -> None:
        self.is_skipping = True
        self._probe_at = self.settings.clock.monotonic() + PROBE_PAUSE

    def is_probe_due(self) -> bool:
        """Return whether `PROBE_PAUSE` has passed since the last failed read of a skipped cache."""
        return self.settings.clock.monotonic() >= self._probe_at

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Stop skipping the cache unless the read in the block gets no response.

        A cancelled probe also stops the skipping. Otherwise a program that runs each call in its own event
        loop would never use the cache again.
        """
        is_unresponsive = False
        try:
            yield
        except Exception as error:  # noqa: BLE001  # The next call reports other errors.
            is_unresponsive = _has_waited(error)
            self.cache_failed(error)
            self._skip_cache()
        finally:
            self.is_skipping = is_unresponsive

    def reload_failed(self, key: Key, error: Exception) -> None:
        """Pause reloads of `key` for `RETRY_PAUSE` seconds."""
        logger.debug("decorator.reload_failed function=%s", self._function_name, exc_info=error)
        if len(self._paused_until) >= PAUSES_MAX:
            self._paused_until.popitem(last=False)
        self._paused_until[key] = self.settings.clock.monotonic() + RETRY_PAUSE

    def may_reload(self, key: Key) -> bool:
        """Return whether `key` may be reloaded, and discard its pause if that is over."""
        until = self._paused_until.get(key)
        if until is None:
            return True
        if self.settings.clock.monotonic() < until:
            return False
        self._paused_until.pop(key, None)
        return True


def _has_waited(error: Exception) -> bool:
    """Return whether skipping would save a wait. In a known outage, other owners' keys still hit."""
    return isinstance(error, NO_RESPONSE) and not isinstance(error, KnownOutageError)
