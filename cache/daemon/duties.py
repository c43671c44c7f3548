"""`MemberProcess`: the duties of the process that runs a host's member, whoever has started it."""

from __future__ import annotations

import asyncio
import math
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings, host_label
from cache.cluster.hosting.files import LOCK, Card, MemberFiles
from cache.cluster.hosting.host_member import HostMember
from cache.cluster.hosting.settings import Summary, check_quorums, store_place
from cache.cluster.ids import format_address, parse_address, reachable
from cache.cluster.membership.discovery.hosts import (
    folder_in_use,
    host_link,
    local_host_of,
    place_of,
    settings_of_host,
)
from cache.cluster.node import Node
from cache.consistent.earlier_log import record_host_folder
from cache.daemon.ports import PortsPart
from cache.errors import ClosedError, ConfigError, NoQuorumError, UnavailableError
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.locks import lock_file
from cache.runtime.system.users import make_folders
from cache.store import folder as stores
from cache.upgrades.first_start import refuse_dumps_of_siblings
from cache.values.remote_errors import pack_error

logger = GuardedLogger(__name__)

LOCK_INTERVAL: Final = 0.002
"""Seconds between two attempts at the lock. A worker would start another member within a quarter second."""

TOUCH_INTERVAL: Final = 60.0


class MemberProcess:
    """Makes the node of a host's member, and tells the workers about it.

    Args:
        config: the settings of a worker.
        summary: their summary, if a worker has started this process.
        place: the place of the store, as that worker has found it.
        lock: the descriptor of the member's lock, if this process has it already.
    """

    def __init__(
        self,
        config: ClusterConfig,
        summary: Summary | None = None,
        place: stores.Place | None = None,
        lock: int | None = None,
    ) -> None:
        self._config = config
        self.files = MemberFiles(place or store_place(config))
        self._lock = self.files.open(LOCK) if lock is None else lock
        own = summary or Summary.of(config)
        self.card = Card(secrets.token_hex(8), os.getpid(), own, is_supervised=summary is None)
        self._has_lock = lock is not None
        self.has_clients: Callable[[], bool] = bool
        """Returns whether a client is connected to the Redis port of its node."""

    @property
    def is_lost(self) -> bool:
        """Whether the folder was removed. The workers then start another member."""
        return not self.files.is_current(self._lock)

    async def make_node(self) -> Node:
        """Take the member's place, and return its node, which has not started.

        Raises:
            ConfigError: other processes serve this name, or `peers` does not identify this host.
        """
        config = self._config
        check_quorums(config)
        await self._take_lock()
        if config.is_one_host:
            ports = PortsPart(config, self.files, lambda: self.tell_serving(node))
            node, self.has_clients = Node(part=ports), ports.has_clients
            return node
        if isinstance(siblings := config.discovery, Siblings):
            if config.peers and config.secret is None:
                raise ConfigError(
                    "secret: hosts that share a cache (`peers`) need the same one; in a URL secret_env="
                    " names an environment variable that has it"
                )
            refuse_dumps_of_siblings(siblings, config.dump_dir or config.data_dir)
            _end_one_host(siblings, config)
            config = await _settings_of_siblings(siblings, config)
        config = config.with_changes(host=config.host or host_label())
        member = HostMember(config, place=self.files.place)
        node, self.has_clients = Node(part=member), member.has_clients
        local = format_address(local_host_of(config.bind), parse_address(config.bind)[1])
        address, votes = reachable(config.bind, config.advertise), bool(config.consistent.votes)
        self.tell(member=node.id, address=address, local=local, votes=votes)
        return node

    async def _take_lock(self) -> None:
        """Wait for the lock. A member that a worker has started makes way."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 2 * self._config.leave_timeout
        while not (self._has_lock or lock_file(self._lock)):
            if (card := self.files.running_card()) and card.is_supervised:
                raise ConfigError(
                    f"another `cache node` (process {card.pid}) is this host's member"
                )
            if loop.time() > deadline:
                raise UnavailableError(f"the member in {self.files.folder} does not end; kill it")
            if card and not self.files.must_retire(card):
                self.files.ask_to_retire(card)
            await asyncio.sleep(LOCK_INTERVAL)
        self._has_lock = True

    async def close(self, node: Node, *, is_replaced: bool = False) -> None:
        """Close the node. It drains, unless it is expected back: as one of `peers`, or with a `data_dir`."""
        returns = isinstance(self._config.discovery, Siblings) or self._config.data_dir
        must_drain = self.card.state == "serving" and not (returns or is_replaced)
        self.tell(state="closing")
        if must_drain:
            with suppress(
                ClosedError, NoQuorumError
            ):  # An operator was faster, or it must just stop.
                await node.drain()
        await node.close()

    def tell(self, **changes: Any) -> None:  # Any: fields of a `Card`
        """Change the card."""
        self.card = msgspec.structs.replace(self.card, **changes)
        if self._has_lock and not self.is_lost:
            self.files.publish(self.card)

    def tell_serving(self, node: Node) -> None:
        """Let the workers that wait for the start go on."""
        ports = {"resp_address": node.resp_address, "http_address": node.http_address}
        self.tell(state="serving", address=node.address, **ports)

    def tell_failure(self, error: BaseException) -> None:
        """Let the workers that wait for the start raise its error."""
        self.tell(state="failed", error=pack_error(error))

    async def keep_files(self) -> None:
        """Touch the member's files and its Raft log now and then, because cleaners remove old ones."""
        while True:
            await asyncio.sleep(TOUCH_INTERVAL)
            self._touch()

    def _touch(self) -> None:
        paths = list(self.files.folder.glob("*"))
        if isinstance(siblings := self._config.discovery, Siblings):
            folder, link = siblings.log_folder(None), siblings.log_link()
            paths += [link, host_link(link), siblings.addresses_file()]
            paths += [*folder.glob("*"), *folder.glob("*/*")]
        for path in paths:
            with suppress(OSError):
                os.utime(path, follow_symlinks=False)


async def _settings_of_siblings(siblings: Siblings, config: ClusterConfig) -> ClusterConfig:
    """Find this host in `peers`. The host has one Raft log, even if this process has another `data_dir`."""
    link, addresses = siblings.log_link(), siblings.remembered_addresses()
    folder = folder_in_use(siblings.log_folder(config.data_dir), link)
    place = await place_of(config, lambda name: os.path.exists(folder / name), addresses)  # noqa: PTH110  # It never raises.
    assert place is not None, "siblings that no other host can reach have no member"
    siblings.make_root()
    siblings.remember_addresses(addresses)
    if config.peers and not place.is_listed:
        logger.warning(
            "siblings.host_not_in_peers address=%s peers=%s: this host has no vote in the Raft groups;"
            " if it should, write the same list on all hosts, this one included",
            place.address,
            config.peers,
        )
    make_folders(folder)
    record_host_folder(folder, link)
    return settings_of_host(config, place, folder)


def _end_one_host(siblings: Siblings, config: ClusterConfig) -> None:
    """Drop the store that this name has on one host, which would bring back old values without `peers`."""
    kept = config.dump_dir or config.data_dir
    place = stores.Place.of(siblings.app, siblings.directory, kept, math.inf)
    MemberFiles(place.of_ports()).end_unless_used()
    for home in place.homes():
        if stores.is_in_use(home):
            raise ConfigError(
                f"peers: processes without peers= serve this name from the store in {home}, and would not"
                " see the cluster's writes. Give all processes the same URL, and stop those first"
            )
        stores.require_flushed(home, "peers")
    for home in place.homes():
        if stores.end(home):
            logger.warning("store.dropped folder=%s: this name now runs with peers", home)
