"""The state of one Redis client, and the state that all Redis clients of a member share."""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from cache.cluster.config import ClusterConfig
from cache.cluster.net.backlog import Backlog
from cache.errors import CacheError
from cache.features.redis.arguments import DATABASES
from cache.features.redis.replies import RESP2
from cache.ports.redis.channels import Channels, Listening
from cache.ports.redis.parser import RequestLimits
from cache.ports.redis.topics import Topics
from cache.ports.redis.transaction import ClientTransaction
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics

if TYPE_CHECKING:
    from cache.api import Cache
    from cache.cluster.monitoring.inspection import NodeStats
    from cache.ports.redis.keyspace import Keyspace

logger = GuardedLogger(__name__)

MAP_NAME: Final = "resp:{}"
"""Name of the map that holds a database."""

PURGE_INTERVAL: Final = 1.0

LOGIN_ARGUMENTS_MAX: Final = 10
LOGIN_BYTES_MAX: Final = 16 * 1024
"""Limits for an unauthenticated client, as in Redis."""


class RespCounters:
    """Counters of the Redis port."""

    def __init__(self, metrics: Metrics) -> None:
        self.connections = metrics.counter("resp.connections")
        self.rejected_clients = metrics.counter("resp.rejected_clients")
        self.commands = metrics.counter("resp.commands")
        self.errors = metrics.counter("resp.errors")
        self.protocol_errors = metrics.counter("resp.protocol_errors")
        self.slow_clients = metrics.counter("resp.slow_clients")


class Shared:
    """The state and services that the Redis clients of one member share.

    Args:
        keyspace: has the databases.
        stats: returns a snapshot of the node.
        topics: carries the messages of channels.
        backlog: limits the bytes that the member holds for its clients.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        clock: Clock,
        metrics: Metrics,
        keyspace: Keyspace,
        stats: Callable[[], NodeStats],
        topics: Topics,
        backlog: Backlog,
    ) -> None:
        self.keyspace = keyspace
        self.config = config
        self.clock = clock
        self.stats = stats
        self.counts = RespCounters(metrics)
        self.topics = topics
        self.channels = Channels(topics)
        self.backlog = backlog
        self.clients: dict[int, RedisClient] = {}
        self.scripts: dict[bytes, bytes] = {}
        """The scripts by digest, from the one that was used longest ago."""
        self.address = ""
        self.is_closed = False
        self._purges_at = -math.inf
        limits = config.limits
        self.limits = RequestLimits(
            arguments_max=limits.resp_arguments_max,
            bulk_bytes_max=limits.value_bytes_max,
            request_bytes_max=limits.resp_query_bytes_max,
        )
        self.login_limits = RequestLimits(
            arguments_max=LOGIN_ARGUMENTS_MAX,
            bulk_bytes_max=LOGIN_BYTES_MAX,
            request_bytes_max=limits.resp_query_bytes_max,
            prefix="unauthenticated",
        )
        self.maps: dict[int, Cache[Any]] = {}  # Any: values of all types
        """The maps of the databases that clients have used on this member."""

    async def purge_expired(self) -> None:
        """Free the memory of expired keys now and then. Writers do that, but a full store has none."""
        if (now := self.clock.monotonic()) >= self._purges_at:
            self._purges_at = now + PURGE_INTERVAL
            with suppress(CacheError):
                for database in range(DATABASES):
                    await self.map(database).size()

    def map(self, database: int) -> Cache[Any]:
        """Return the map of a database."""
        found = self.maps.get(database)
        if found is None:
            found = self.maps[database] = self.keyspace.database(MAP_NAME.format(database))
        return found


class RedisClient:
    """The state of one connection, which its commands read and change.

    Args:
        push: sends an out-of-band message to the client.
    """

    def __init__(
        self, shared: Shared, number: int, address: str, push: Callable[[bytes], None]
    ) -> None:
        self.shared = shared
        self.number = number
        """Id, unique on this member."""
        self.address = address
        self.push = push
        self.charge: Callable[[int], None] = lambda steps: None
        """Counts steps of `Turns` for work that the sizes of a command and its reply do not show."""
        self.channels: dict[bytes, Listening] = {}
        self.patterns: dict[bytes, Listening] = {}
        """The client's subscriptions; see `Channels`."""
        self.connected_at = self.active_at = shared.clock.monotonic()
        self.command = ""
        """Name of the latest command."""
        self.waiting_bytes: Callable[[], tuple[int, int]] = lambda: (0, 0)
        """Returns the bytes of unexecuted commands, and the bytes of unsent replies."""
        self.closing = False
        """Whether the connection closes after the reply."""
        self.is_leaving = False
        """Whether the client or the port has ended the connection, so that no pop may wait."""
        self.is_blocked = False
        """Whether a blocking command waits between two looks, so that it can be cancelled."""
        self.on_block: Callable[[], None] = lambda: None
        """Tells the connection that `is_blocked` has become true."""
        self.reset()

    def hang_up(self, reason: str) -> None:
        """Close the connection without a reply, because the outcome of a write is unknown."""
        self.closing = True
        logger.warning(
            "resp.outcome_unknown client=%s: %s; it was disconnected", self.address, reason
        )

    def reset(self) -> None:
        """Restore the state of a new connection."""
        self.shared.channels.unsubscribe_all(self)
        self.name = self.library = self.library_version = b""
        self.protocol = RESP2
        self.transaction = ClientTransaction()
        self._set_authenticated(self.shared.config.required_resp_password is None)
        self.select(0)

    def select(self, database: int) -> None:
        """Change the database."""
        self.database = database
        self.map = self.shared.map(database)

    @property
    def subscription_count(self) -> int:
        """Number of channels and patterns that the client subscribes to."""
        return len(self.channels) + len(self.patterns)

    @property
    def is_subscribed(self) -> bool:
        """Whether the client has a subscription."""
        return bool(self.channels or self.patterns)

    def login(self, user: bytes, password: bytes) -> bool:
        """Authenticate the client; return whether that succeeded. The only user is `default`.

        If no password is configured, any password is accepted, as in Redis.
        """
        expected = self.shared.config.required_resp_password
        if user != b"default":
            return False
        if expected is not None and not hmac.compare_digest(password, expected.encode()):
            return False
        self._set_authenticated(True)
        return True

    def _set_authenticated(self, authenticated: bool) -> None:
        self.authenticated = authenticated
        self.limits = self.shared.limits if authenticated else self.shared.login_limits
