"""The steps that all writes share on the owner: size check, expiry time and version."""

from __future__ import annotations

import math

from cache.cluster.owner.operations import Stamper
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import NEVER
from cache.errors import RemoteProtocolError


class Writes:
    """Checks and prepares writes to the partitions that this member owns."""

    def __init__(self, replication: ReplicationService, commits: Commits) -> None:
        self.commits = commits
        self._replication = replication
        self._config = replication.config
        self._tombstone_lifetime = replication.config.tombstone_lifetime

    def check_size(self, key: bytes, value: bytes) -> None:
        """Raise `RemoteProtocolError` if the key or value is too large. Correct callers check this first."""
        limits = self._config.limits
        if len(key) > limits.key_bytes_max or len(value) > limits.value_bytes_max:
            raise RemoteProtocolError(
                f"key of {len(key)} bytes or value of {len(value)} bytes is over the limits"
            )

    def expires_at(self, map_name: str, ttl: float) -> float:
        """Return when an entry that is written now expires; `ttl` is in wire form."""
        replication = self._replication
        seconds = replication.policies.of(map_name).ttl if ttl == NEVER else ttl
        return math.inf if seconds == math.inf else replication.clock.monotonic() + seconds

    def stamper(self, map_name: str) -> Stamper:
        """Return the `Stamper` for one operation on a map."""
        replication = self._replication
        return Stamper(
            replication.clock.monotonic(),
            replication.stamp,
            replication.origin,
            self._tombstone_lifetime,
            replication.policies.of(map_name).ttl,
        )
