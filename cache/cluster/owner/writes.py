"""What every write has to pass on the owner, before it is made."""

from __future__ import annotations

import math

from cache.cluster.owner.operations import Stamper
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import NEVER
from cache.errors import RemoteProtocolError


class Writes:
    """Lets writes through to partitions this member owns."""

    def __init__(self, replication: ReplicationService, commits: Commits) -> None:
        self.commits = commits
        self._replication = replication
        self._config = replication.config
        self._tombstone_lifetime = replication.config.tombstone_lifetime

    def check_size(self, key: bytes, value: bytes) -> None:
        """Raise `RemoteProtocolError` for what callers check first; here it stops those that do not."""
        limits = self._config.limits
        if len(key) > limits.key_bytes_max or len(value) > limits.value_bytes_max:
            raise RemoteProtocolError(
                f"key of {len(key)} bytes or value of {len(value)} bytes is over the limits"
            )

    def expires_at(self, map_name: str, ttl: float) -> float:
        """Return the instant at which an entry expires that is written now; `ttl` is in wire form."""
        replication = self._replication
        seconds = replication.policies.of(map_name).ttl if ttl == NEVER else ttl
        return math.inf if seconds == math.inf else replication.clock.monotonic() + seconds

    def stamper(self, map_name: str) -> Stamper:
        """Return what makes the entries of one operation on a map."""
        replication = self._replication
        return Stamper(
            replication.clock.monotonic(),
            replication.stamp,
            replication.origin,
            self._tombstone_lifetime,
            replication.policies.of(map_name).ttl,
        )
