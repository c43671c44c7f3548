"""`Maps`: what the maps of one backend share in a process: processors, databases and their flushers."""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from cache.api import Cache
from cache.errors import CacheError, ConfigError, require
from cache.features.backend import Backend
from cache.features.drivers import is_blocking
from cache.features.handle import Handle
from cache.features.registry import Processors
from cache.features.views import View
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.threads import running_loop
from cache.store.policies import HIDDEN, PATTERN_MAX
from cache.store.settings import Statement
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl, plain_text
from cache.values.serializers import Serializer

if TYPE_CHECKING:
    from cache.cluster.config import ClusterConfig
    from cache.features.stores.calls import StoreLoop
    from cache.features.stores.config import StoreConfig
    from cache.features.stores.database import MapDatabase
    from cache.features.stores.names import UnusedStores

# ruff: noqa: PLC0415  (a plain cache loads no stores, and a short script opens it)

UNUSED_INTERVAL: Final = 60.0
"""Seconds that a process has to open the maps of its stores, and between two later looks at them."""


def statement_of(config: ClusterConfig, now: float) -> Statement:
    """Return the settings that a process states in its store. `now` is the wall clock."""
    stores: Mapping[str, StoreConfig | None] = config.stores
    return Statement(
        now,
        config.limits.memory_bytes_max,
        {pattern: policy.stated() for pattern, policy in config.maps.items()},
        {name: one is not None for name, one in stores.items() if one is None or one.write},
    )


class Maps:
    """The application's side of a backend. A member gives `filled_maps`; see `UnusedStores`."""

    def __init__(
        self,
        backend: Backend,
        config: ClusterConfig,
        processors: Processors | None = None,
        filled_maps: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.backend = backend
        self.config = config
        self.processors = processors or Processors()
        self.databases: dict[str, MapDatabase] = {}
        self.writes_databases = any(one.write for one in filter(None, config.stores.values()))
        self._home: StoreLoop | None = None
        self._unused: UnusedStores | None = None
        self._is_closing = False
        if any(config.stores.values()):
            from cache.features.stores.calls import StoreLoop
            from cache.features.stores.database import MapDatabase
            from cache.features.stores.names import UnusedStores

            self._unused = UnusedStores(config.stores, self._has_entries, filled_maps)
            self._home = home = StoreLoop(backend.tasks, self._background_loop, self._keep_flushing)
            stores = {name: one for name, one in config.stores.items() if one is not None}
            self.databases = {
                name: MapDatabase(backend, name, one, home) for name, one in stores.items()
            }

    def open(self, name: str, **options: Any) -> Handle:  # Any: the options of `handle`
        """Return a new handle of a map that the application has named.

        Raises:
            ConfigError: the name is invalid, or nearly that of a store.
        """
        handle = self.handle(name, **options)
        self.follow(handle)
        return handle

    def follow(self, handle: Handle) -> None:
        """Compare the name of an application's map with those of the stores. Raises like `open`."""
        if self._unused is not None:
            self._unused.follow(handle)

    def map(self, name: str, *, ttl: Ttl = DEFAULT, **options: Any) -> Cache[Any]:
        """Return a map for a client's call, with the options of `handle`."""
        # Any: the caller says what it stores.
        return Cache(View(self.handle(name, **options), ttl))

    def handle(
        self, name: str, *, serializer: Serializer | None = None, near_cache: Any = None
    ) -> Handle:
        """Return a new handle of a map. A `NearCache` has no effect, because every read is local.

        Raises:
            ConfigError: the name is invalid.
        """
        return Handle(
            self.backend,
            check_map_name(name),
            serializer=serializer,
            processors=self.processors,
            database=self.databases.get(name),
            key_bytes_max=self.config.limits.key_bytes_max,
        )

    async def begin_flushing(self) -> None:
        """Finish the writes that other processes have left, even if this one only reads."""
        # `stats` blocks in async code, too, and must not decide on which loop the stores run.
        if not (running_loop() and await is_blocking()):
            await self.start()

    async def start(self) -> None:
        """Choose the loop of the databases, and begin to flush queued writes there."""
        if self._home is not None:
            self._is_closing = False
            await self._home.settle()

    def _background_loop(self) -> asyncio.AbstractEventLoop:
        from cache.runtime.background import loop_thread

        loop_thread().adopt(self)  # A script flushes its queued writes when it ends.
        return loop_thread().loop()

    async def _keep_flushing(self) -> None:
        flushers = [one.flusher for one in self.databases.values() if one.config.write]
        try:
            await asyncio.gather(self._watch_unused(), *(flusher.run() for flusher in flushers))
        except asyncio.CancelledError:
            if not self._is_closing:  # The loop is ending, and no other may follow.
                self._report_unused()
                with suppress(CacheError):
                    await self._flush()
            raise

    async def _watch_unused(self) -> None:
        # Not only while names are in doubt: the whole process shares those, and a seed must give one trace.
        while self._unused is not None:
            await asyncio.sleep(UNUSED_INTERVAL)
            self._report_unused()

    def _report_unused(self) -> None:
        if self._unused is not None:
            with suppress(CacheError):  # The store is closed or busy.
                self._unused.report()

    def _has_entries(self, name: str) -> bool:
        return self.handle(name).totals().entries > 0

    async def _flush(self) -> None:
        with suppress(TimeoutError):
            async with time_limit(self.config.leave_timeout / 2):
                await asyncio.gather(*(one.finish() for one in self.databases.values()))

    async def close(self, *, flushes: bool = True) -> None:
        """Flush the queued writes that their databases take. The others stay. Close the backend next."""
        try:
            if flushes:
                self._report_unused()
            if flushes and self._home is not None and self._home.loop and self.writes_databases:
                with suppress(CacheError):
                    await self._home.run(self._flush, self.config.leave_timeout)
        finally:
            self._is_closing = True
            if self._home is not None:
                self._home.forget()


def check_map_name(name: str) -> str:
    """Return the name of a map as exactly `str`, or raise `ConfigError`."""
    is_name = isinstance(name, str) and 1 <= len(name) <= PATTERN_MAX and HIDDEN not in name
    rule = f"must be 1 to {PATTERN_MAX} characters, without NUL"
    require(is_name and name.encode(errors="ignore").decode() == name, "map name", name, rule)
    return plain_text(name)


def run_setup(where: str, node: object) -> None:
    """Call the function at "module:function" with a node.

    Raises:
        ConfigError: it cannot be imported or called, or is async.
    """
    module_name, _, function_name = where.partition(":")
    try:
        function = getattr(importlib.import_module(module_name), function_name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"setup={where!r}: {error}") from error
    if not callable(function):
        raise ConfigError(f"setup={where!r}: cannot be called; give a function that takes the node")
    if function(node) is not None:
        raise ConfigError(f"setup={where!r}: must be a plain function that returns nothing")
