"""The places where an `App` can store its work, and the URLs that name them."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment
from cache.cluster.opened import ClusterCache
from cache.cluster.system import system_environment
from cache.durable.config import AppConfig
from cache.durable.host.store import HostStore
from cache.durable.store import MemoryStore, Store
from cache.errors import ConfigError
from cache.opening import open_cache


@dataclass(frozen=True, slots=True)
class Opened:
    """A store that one member can join."""

    member: str
    store: Store
    environment: Environment
    secret: str | None
    """Authenticates the members to each other; None if there is only one."""


@dataclass(slots=True)
class InMemory:
    """The memory of this process. The records outlast a restart of the `App`."""

    store: MemoryStore = field(default_factory=MemoryStore)
    environment: Environment = field(default_factory=system_environment)
    _count: int = 0

    async def open(self, config: AppConfig, *, may_create: bool = True) -> Opened:
        """Return the store."""
        self._count += 1
        return Opened(f"local-{self._count}", self.store, self.environment, None)


@dataclass(slots=True)
class OnHost:
    """A folder that the processes of this host share."""

    folder: Path
    simulated: Callable[[], Environment] | None = None
    """Replaces the clock and the network, for tests."""

    async def open(self, config: AppConfig, *, may_create: bool = True) -> Opened:
        """Return a store for a new member.

        Raises:
            ConfigError: the folder cannot be used, or is missing and must not be created.
        """
        if not may_create and not self.folder.is_dir():
            raise ConfigError(
                f"{self.folder} does not exist; use the same URL, user and XDG_STATE_HOME as the workers"
            )
        environment = system_environment() if self.simulated is None else self.simulated()
        process = os.getpid() if self.simulated is None else 0
        member = f"{process}-{environment.seed('member').getrandbits(48):012x}"
        store = HostStore(
            self.folder, member, clock=environment.clock, session_ttl=config.session_ttl
        )
        if self.simulated is None:
            environment = system_environment(paths=store)
        return Opened(member, store, environment, await store.prepare())


def place_of(url: str) -> InMemory | OnHost:
    """Return the place that a URL names. Options that concern only a cache are accepted and ignored.

    Raises:
        ConfigError: the URL is malformed, or names a place that cannot store durable work.
    """
    if not isinstance(url, str):
        raise ConfigError(
            f"App takes a URL such as 'cluster://siblings/shop', not {type(url).__name__}"
        )
    scheme = url.partition("://")[0].lower()
    cache = open_cache(url) if scheme in ("local", "cluster") else None
    if scheme == "local":
        return InMemory()
    config = cache.config if isinstance(cache, ClusterCache) else None
    if config is None or not isinstance(config.discovery, Siblings) or config.peers:
        raise ConfigError(
            "durable work is stored on one host: write cluster://siblings/APP without peers, or local:// for"
            " tests"
        )
    root = _state_folder() if config.data_dir is None else Path(config.data_dir)
    return OnHost(root / config.discovery.app / "work")


def _state_folder() -> Path:
    """Return this user's folder for state that outlasts a reboot, which the siblings' own folder does not."""
    # An exception to the rule that only the command line reads the environment: this is the system's setting.
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    if given.is_absolute():
        return given / "cachegrid"
    try:
        return Path.home() / ".local" / "state" / "cachegrid"
    except RuntimeError:
        raise ConfigError(
            "this user has no home folder; add ?data_dir=/var/lib/… to the URL"
        ) from None
