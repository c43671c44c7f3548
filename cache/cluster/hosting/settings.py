"""Which settings have a member of the host, where its files are, and whose settings it takes."""

from __future__ import annotations

import hashlib
import re
from dataclasses import fields, replace
from pathlib import Path
from typing import Final

from msgspec import Struct

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.ids import parse_address
from cache.cluster.net.messages import PROTOCOL_VERSION
from cache.errors import require
from cache.runtime.lookups import is_ip_address
from cache.runtime.system.machine import IS_POSIX
from cache.runtime.version import __version__
from cache.store.folder import Place
from cache.store.policies import LIFETIME_DEFAULT

OF_WORKER: Final = ("stores", "setup", "operation_timeout")
"""The settings that mean nothing to the member."""

PACKAGED: Final = ("DnsPeers", "EtcdPeers", "PeersFile", "StaticPeers")
"""The discoveries that need none of the application's code."""


def runs_apart(config: ClusterConfig) -> bool:
    """Return whether the processes that open these settings share a member, in a process of its own.

    Raises:
        ConfigError: they need one, on Windows.
    """
    if isinstance(found := config.discovery, Siblings):
        rule = "cluster://siblings has one host on Windows; leave this out, or run a `Node` on each host"
        require(IS_POSIX or config.is_one_host, "peers", config.peers, rule)
        return not config.is_one_host
    is_packaged = type(found).__name__ in PACKAGED and getattr(found, "lookup", None) is None
    return IS_POSIX and parse_address(config.bind)[1] != 0 and (found is None or is_packaged)


def name_of_app(config: ClusterConfig) -> str:
    """Return the name that the workers share: that of the siblings, or else their port."""
    if isinstance(config.discovery, Siblings):
        return config.discovery.app
    return "port-" + re.sub(r"[^A-Za-z0-9.]+", "-", config.bind).strip("-")


def store_place(config: ClusterConfig) -> Place:
    """Return the place of the member's store. On one host, it has only the files of the ports' process."""
    directory = config.discovery.directory if isinstance(config.discovery, Siblings) else None
    kept = config.dump_dir or config.data_dir
    place = Place.of(name_of_app(config), directory, kept, config.dump_lifetime)
    if config.is_one_host:
        return place.of_ports()
    place = place.of_member()
    if place.kept is not None and not isinstance(config.discovery, Siblings):
        # The members of several ports may share a `dump_dir`, but each has its own `data_dir`.
        place = place if config.dump_dir else replace(place, kept=Path(str(kept), "store"))
    return replace(place, states_lifetime=config.dump_lifetime != LIFETIME_DEFAULT)


def check_quorums(config: ClusterConfig) -> None:
    """Raise `ConfigError` if the hosts in the `peers` of siblings could never meet a quorum."""
    if not isinstance(config.discovery, Siblings) or not config.peers:
        return
    hosts = set(config.peers)
    if len(hosts) == 1 and not is_ip_address(parse_address(config.peers[0])[0]):
        return  # One name may stand for any number of hosts.
    count = len(hosts | {config.advertise or config.peers[0]})
    for name in ("member_quorum", "min_members", "write_quorum", "read_quorum"):
        rule = f"counts hosts, and peers= has only {count}; lower it, or list all hosts"
        require((getattr(config, name) or 1) <= count, name, getattr(config, name), rule)


class Summary(Struct, frozen=True):
    """The settings of a worker as others may see them. Values are hashed, because some are secret."""

    stated: dict[str, str]
    """Each setting that is not the default."""
    agreed: dict[str, str]
    """The settings without which two processes cannot work together."""
    secrets: list[str]
    peers: list[str]

    @classmethod
    def of(cls, config: ClusterConfig) -> Summary:
        """Return the summary of a worker's settings."""
        default = ClusterConfig(data=False)  # A process without data asks for less.
        stated = {
            one.name: _hashed(getattr(config, one.name))
            for one in fields(config)
            if one.name not in OF_WORKER and getattr(config, one.name) != getattr(default, one.name)
        }
        agreed = {
            "cluster_name": config.cluster_name,
            "partition_count": str(config.partition_count),
            "tls": str(config.tls is not None),
            "protocol version": str(PROTOCOL_VERSION),
        }
        ring = config.secret if isinstance(config.secret, tuple) else (config.secret,)
        secrets = list(map(_hashed, ring))
        return cls(stated | {"release": __version__}, agreed, secrets, list(config.peers))

    @property
    def digest(self) -> str:
        """A name that is equal for equal settings."""
        return _hashed((self.stated, self.agreed))

    def conflicts(self, other: Summary) -> list[str]:
        """Return the settings that keep a worker from using a member that has the `other` ones."""
        names = [name for name, value in self.agreed.items() if other.agreed.get(name) != value]
        if self.secrets[0] not in other.secrets or other.secrets[0] not in self.secrets:
            names.append("secret")
        if self.peers and other.peers and set(self.peers).isdisjoint(other.peers):
            names.append("peers")
        return names

    def unmet(self, other: Summary) -> list[str]:
        """Return the settings that this worker states, and a member with the `other` ones lacks."""
        return [name for name, value in self.stated.items() if other.stated.get(name) != value]


def _hashed(value: object) -> str:
    return hashlib.blake2b(ascii(value).encode(), digest_size=12).hexdigest()
