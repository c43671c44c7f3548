"""`RedisTarget`: where the servers of a cache are, and how to connect to them. `urls.py` builds it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from ssl import SSLContext
from typing import Any, NamedTuple

from cache.errors import ConfigError


class ServerAddress(NamedTuple):
    """The address of a server."""

    host: str
    """Host, or path of a Unix socket when there is no port."""
    port: int | None

    def __str__(self) -> str:
        if self.port is None:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisTarget:
    """Server addresses and connection settings.

    Raises:
        ConfigError: a field has an invalid value.
    """

    places: tuple[ServerAddress, ...]
    """One server, some servers of a cluster, or the sentinels."""
    is_cluster: bool = False
    service: str | None = None
    """The name under which the sentinels know the primary."""
    login: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """redis-py's `username`, `password` and `db`."""
    sentinel_login: Mapping[str, Any] = field(default_factory=dict, repr=False)
    tls: Mapping[str, Any] | None = None
    """redis-py's `ssl_` arguments."""
    own_trust: SSLContext | None = None
    """The context for `tls.ca`. redis-py's own would trust the system's authorities as well."""
    operation_timeout: float = 5.0
    """Seconds allowed for each request, including connecting and retries."""
    connections_max: int = 32
    in_flight_max: int = 1024

    def __post_init__(self) -> None:
        if not self.operation_timeout > 0:
            raise ConfigError(f"operation_timeout={self.operation_timeout!r}: must be above 0 s")
        for name in ("connections_max", "in_flight_max"):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise ConfigError(f"{name}={value!r}: must be 1 or more")

    def __str__(self) -> str:
        return ",".join(map(str, self.places))
