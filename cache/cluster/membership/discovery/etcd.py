"""Peers from etcd: each node registers its address under a lease, and reads those of the others.

Each call of `find` is one round: it renews the lease, registers again if the lease has expired, and reads the
addresses. Nothing runs or stays open between rounds. The key of a dead node expires with its lease. While
etcd is down, members use the addresses that they know. The first successful round registers them again.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import check_address, make_absolute
from cache.cluster.config.discovery import Discovery, Presence
from cache.cluster.ids import Address
from cache.cluster.membership.discovery.etcd_folder import EtcdFolder
from cache.cluster.membership.discovery.etcd_gateway import EtcdGateway
from cache.errors import require
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.values.options import check_host, read_fields

logger = GuardedLogger(__name__)

WITHDRAW_TIMEOUT: Final = 1.0
"""Seconds that a leaving node waits for etcd. After that, the lease is left to expire."""

ROUNDS_PER_LEASE: Final = 4
"""Minimum length of a lease in rounds, so that it survives some failed rounds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdPeers(Discovery):
    """Members of this cluster that are registered in etcd."""

    endpoints: tuple[str, ...] = ("http://127.0.0.1:2379",)
    """URLs of etcd servers. The first that responds is used. The default is a server on this machine."""

    prefix: str = "/cachegrid"
    """Key prefix, as in `PREFIX/CLUSTER_NAME/ADDRESS`. Must be the same on all members."""

    lease: float = 15.0
    """Seconds after which the key of a dead node expires, 5 to 3600. Raised to four times
    `gossip.rejoin_interval` if it is lower. Others try a dead address for this long, and a shorter outage of
    etcd has no effect.
    """

    username: str | None = None
    """User name, if etcd requires authentication."""

    password: str | None = field(default=None, repr=False)
    """Password of `username`."""

    ca: str | Path | None = None
    """PEM file with the authorities for `https` endpoints. None, the default: those of the system."""

    certificate: str | Path | None = None
    """PEM file with a client certificate, if etcd requires one."""

    key: str | Path | None = None
    """PEM file with the private key of `certificate`."""

    def __post_init__(self) -> None:
        read_fields(self, "EtcdPeers ", apart=["lease"])
        given = self.endpoints
        is_list = isinstance(given, tuple)
        require(is_list and len(given) > 0, "EtcdPeers endpoints", given, "must be a list of URLs")
        for url in given:
            shown = re.sub(r"[^/]*@", "…@", str(url))
            require(_is_url(url), "EtcdPeers endpoints", shown, "must be http(s)://HOST:PORT")
        object.__setattr__(self, "endpoints", tuple(url.rstrip("/") for url in given))
        is_prefix = isinstance(self.prefix, str) and bool(self.prefix.strip("/"))
        require(is_prefix, "EtcdPeers prefix", self.prefix, "must be text, such as /cachegrid")
        number = isinstance(self.lease, (int, float)) and not isinstance(self.lease, bool)
        is_lease = number and 5 <= self.lease <= 3600
        require(is_lease, "EtcdPeers lease", self.lease, "must be 5 to 3600 seconds")
        for one, other in (("username", "password"), ("certificate", "key")):
            together = (getattr(self, one) is None) == (getattr(self, other) is None)
            require(together, f"EtcdPeers {one}", "…", f"requires {other}; give both or neither")
        make_absolute(self, "certificate", "key", "ca")

    def presence(self) -> Presence:
        """Return the state for one node, without contacting etcd."""
        return EtcdPresence(self)

    def gateway(self) -> EtcdGateway:
        """Return a client of these servers, without contacting them."""
        name, password = self.username, self.password
        return EtcdGateway(
            self.endpoints,
            user=None if name is None or password is None else (name, password),
            ca=self.ca,
            certificate=self.certificate,
            key=self.key,
        )


class EtcdPresence(Presence):
    """One node that is registered in etcd."""

    def __init__(self, settings: EtcdPeers) -> None:
        self._settings = settings
        self._bad: dict[str, str] = {}
        """Keys of the last response whose values are not addresses, with the reason."""
        self._gateway = settings.gateway()
        self._folder: EtcdFolder | None = None
        self._own: Address | None = None

    def __repr__(self) -> str:
        return f"<EtcdPeers {self._settings.endpoints} {self._folder}>"

    async def enter(self, config: ClusterConfig) -> ClusterConfig:
        """Derive the key prefix and the lease time, without contacting etcd.

        Raises:
            ConfigError: a certificate file cannot be used.
        """
        self._gateway.load_tls()
        lease = max(self._settings.lease, ROUNDS_PER_LEASE * config.gossip.rejoin_interval)
        self._folder = EtcdFolder(self._settings.prefix, config.cluster_name, lease)
        return config

    async def listening(self, address: Address) -> None:
        """Store the address, which the next round registers."""
        self._own = address

    async def find(self) -> Sequence[Address]:
        """Renew this node's registration and return all registered addresses.

        Raises:
            OSError: etcd is unreachable or rejects a request.
        """
        assert self._folder is not None
        async with self._gateway.session() as post:
            own = self._own
            if own is None:
                return self._addresses(await self._folder.read(post))
            values = await self._folder.publish(post, own, own.encode())
            if self._own is None:  # The node withdrew during the registration.
                await self._folder.withdraw(post)
            return self._addresses(values)

    def _addresses(self, values: Mapping[str, bytes]) -> list[Address]:
        found, bad = [], {}
        for key, value in values.items():
            try:
                check_address("etcd", address := value.decode(), port_required=True)
                found.append(Address(address))
            except ValueError as error:  # A ConfigError is one, too.
                bad[key] = str(error)
        for key, reason in sorted(bad.items() - self._bad.items()):
            logger.warning("etcd.bad_entry key=%r error=%s", key, reason)
        self._bad = bad
        return found

    async def withdraw(self) -> None:
        """Remove this node's key. If etcd does not respond, the key expires with its lease."""
        self._own = None
        if self._folder is not None:
            async with time_limit(WITHDRAW_TIMEOUT), self._gateway.session() as post:
                await self._folder.withdraw(post)


def _is_url(url: object) -> bool:
    """Return whether `url` names an HTTP server, and has no password that an error could show."""
    try:
        parts = urlsplit(url if isinstance(url, str) and "@" not in url else "")
        check_host(parts.hostname or "")
        return parts.scheme in ("http", "https") and parts.port != 0
    except ValueError:
        return False
