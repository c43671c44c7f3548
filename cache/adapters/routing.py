"""Routes commands to servers, follows redirections and retries transient errors.

A bucket holds the cache's keys in one hash slot. A single server has one bucket. On a cluster, each bucket
has an owner, which `CLUSTER SLOTS` reports and `MOVED` corrects. While a slot migrates, reads follow `ASK`.
Writes wait for the end of the migration, because a script must see a key together with its records.

Until the deadline, the router retries commands that were redirected or temporarily rejected, and reads whose
connection was lost. It never retries a write that may have been applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from hiredis import ReplyError

from cache.adapters.connection import Access, Command, Place, Reply, Server
from cache.adapters.failures import NO_SCRIPT, REDIRECTIONS, TRANSIENT, failure_of, kind_of
from cache.adapters.scripts import TEXTS
from cache.asyncio_cleanup import time_limit, time_limit_at
from cache.errors import (
    CacheError,
    ConfigError,
    IndeterminateError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.logs import GuardedLogger
from cache.retries import Backoff

logger = GuardedLogger(__name__)

Call = tuple[int, Command]
"""A bucket and a command for it."""

BACKOFF: Final = Backoff(first=0.01, longest=0.5)
UNRESPONSIVE_SERVERS_MAX: Final = 4
"""Number of unresponsive servers that use up the timeout for discovering the owners."""


class Router:
    """Routes the commands of one cache to its servers, on one event loop.

    Args:
        seeds: the address of the server, or of some servers of a cluster.
        slots: the hash slot of each bucket, or None for a single server.
        timeout: seconds allowed for each command, including waits and retries.
    """

    def __init__(
        self,
        seeds: Sequence[Place],
        access: Access,
        *,
        slots: Sequence[int] | None,
        timeout: float,
    ) -> None:
        self._seeds = seeds
        self._access = access
        self._slots = slots
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._servers: dict[Place, Server] = {}
        self._owners: list[Server | None]
        self._owners = [None] * len(slots) if slots else [self.server(seeds[0])]
        self._version = 0  # Counts updates of `_owners`, so that concurrent callers share one.
        self._learning = asyncio.Lock()

    def server(self, place: Place) -> Server:
        """Return the connection pool for an address."""
        server = self._servers.get(place)
        if server is None:
            server = self._servers[place] = Server(place, self._access)
        return server

    def deadline(self) -> float:
        """Return the deadline of a command that starts now."""
        return self._loop.time() + self._timeout

    # -- commands --------------------------------------------------------------------------------

    async def one(self, bucket: int, command: Command, *, is_read: bool = False) -> Reply:
        """Send one command and return its response.

        Raises:
            RejectedError: the command was not applied, or a read got no response.
            IndeterminateError: a write may have been applied.
            WrongTypeError, ConfigError, RemoteProtocolError: see `failures.py`.
        """
        return await self._repeated(bucket, command, is_read=is_read, deadline=self.deadline())

    async def _repeated(
        self, bucket: int, command: Command, *, is_read: bool, deadline: float
    ) -> Reply:
        failures = 0
        redirected_to: Server | None = None
        has_learned = self._slots is None
        while True:
            version = self._version
            server = redirected_to or await self._owner(bucket, deadline)
            commands = (command,) if redirected_to is None else (("ASKING",), command)
            redirected_to = None
            try:
                reply = (await server.call(commands, deadline))[-1]
            except IndeterminateError as error:
                if not is_read:
                    raise
                if self._loop.time() >= deadline:
                    raise UnavailableError(f"{error}: it was a read") from error
                continue
            except UnavailableError:
                if has_learned:
                    raise
                has_learned = True  # Check once whether the server was replaced.
                await self._learn(version, deadline)
                continue
            if not isinstance(reply, ReplyError):
                return reply
            kind = kind_of(reply)
            if kind in REDIRECTIONS and self._slots is None:
                raise ConfigError(f"{server.place} is part of a cluster; use redis+cluster://")
            if kind == NO_SCRIPT:
                command = ("EVAL", TEXTS[str(command[1])], *command[2:])
            elif kind == "MOVED":
                self._owners[bucket] = self.server(_target(reply, server.place))
                await self._learn(version, deadline)
            elif kind == "ASK" and is_read:
                redirected_to = self.server(_target(reply, server.place))
            elif kind in TRANSIENT | {"ASK"} and await self._pause(failures + 1, deadline):
                failures += 1
                if kind == "CLUSTERDOWN" and self._slots is not None:
                    await self._learn(version, deadline)
            else:
                raise failure_of(reply, str(server.place))

    async def many(self, calls: Sequence[Call], *, is_read: bool = False) -> list[Reply]:
        """Send commands concurrently, in one batch per server, and return their responses.

        Raises:
            IndeterminateError: some of the writes may have been applied.
            RejectedError: no write was applied.
        """
        return _checked(await self.outcomes(calls, is_read=is_read), is_read=is_read)

    async def outcomes(self, calls: Sequence[Call], *, is_read: bool = False) -> list[Reply]:
        """Send commands and return a response or a `CacheError` for each."""
        deadline = self.deadline()
        grouped: dict[Server, list[int]] = {}
        try:
            for place, (bucket, _) in enumerate(calls):
                grouped.setdefault(await self._owner(bucket, deadline), []).append(place)
        except CacheError as error:
            return [error] * len(calls)
        outcomes: list[Reply] = [None] * len(calls)

        async def send(server: Server, places: list[int]) -> None:
            try:
                replies = await server.call([calls[place][1] for place in places], deadline)
            except CacheError as error:
                replies = [error] * len(places)
            for place, reply in zip(places, replies, strict=True):
                outcomes[place] = reply

        if len(grouped) == 1:
            await send(*next(iter(grouped.items())))
        else:
            async with asyncio.TaskGroup() as group:
                for server, places in grouped.items():
                    group.create_task(send(server, places))
        for place, (bucket, command) in enumerate(calls):
            if _may_repeat(outcomes[place], is_read=is_read, is_cluster=self._slots is not None):
                try:
                    outcomes[place] = await self._repeated(
                        bucket, command, is_read=is_read, deadline=deadline
                    )
                except CacheError as error:
                    outcomes[place] = error
        return [self._outcome(each) for each in outcomes]

    def _outcome(self, reply: Reply) -> Reply:
        if not isinstance(reply, ReplyError):
            return reply
        return failure_of(reply, str(self._seeds[0]))

    # -- owners ----------------------------------------------------------------------------------

    async def _owner(self, bucket: int, deadline: float) -> Server:
        failures = 0
        while (server := self._owners[bucket]) is None:
            failures += 1
            await self._learn(self._version, deadline)
            if self._owners[bucket] is None and not await self._pause(failures, deadline):
                raise UnavailableError("no server of the cluster serves this hash slot")
        return server

    async def _pause(self, failures: int, deadline: float) -> bool:
        return await BACKOFF.wait(failures, self._loop.time(), deadline=deadline)

    async def primaries(self) -> list[Server]:
        """Return the owners of all buckets, each once.

        Raises:
            UnavailableError: the owner of a bucket is unknown.
        """
        deadline = self.deadline()
        owners = [await self._owner(bucket, deadline) for bucket in range(len(self._owners))]
        return list(dict.fromkeys(owners))

    async def reachable(self) -> list[Server]:
        """Return the known owners of buckets, each once.

        Raises:
            UnavailableError: no server reports the owners.
        """
        if not any(self._owners):
            await self._learn(self._version, self.deadline())
        return list(dict.fromkeys(owner for owner in self._owners if owner is not None))

    async def query(self, server: Server, commands: Sequence[Command]) -> list[Reply]:
        """Send read-only commands to one server and return the responses.

        Raises:
            UnavailableError: the server does not respond.
        """
        deadline = self.deadline()
        while True:
            try:
                replies = await server.call(commands, deadline)
            except IndeterminateError as error:
                if self._loop.time() >= deadline:
                    raise UnavailableError(f"{error}: it was a read") from error
                continue
            for reply in replies:
                if isinstance(reply, ReplyError):
                    raise failure_of(reply, str(server.place))
            return replies

    async def _learn(self, version: int, deadline: float) -> None:
        """Refresh the owners, unless another caller has done so since `version`.

        Raises:
            UnavailableError: no server reports the owners.
        """
        assert self._slots is not None, "one server owns everything"
        try:
            async with time_limit_at(deadline), self._learning:
                if self._version != version:
                    return
                await self._learn_now(self._slots, deadline)
        except TimeoutError:
            raise UnavailableError("no server reported the slot owners in time; not sent") from None

    async def _learn_now(self, slots: Sequence[int], deadline: float) -> None:
        failure: Exception | None = None
        for place in dict.fromkeys((*self._servers, *self._seeds)):
            try:
                async with time_limit(self._timeout / UNRESPONSIVE_SERVERS_MAX):
                    reply = (await self.server(place).call((("CLUSTER", "SLOTS"),), deadline))[0]
            except (RejectedError, IndeterminateError, TimeoutError) as error:
                failure = error
                continue
            if isinstance(reply, ReplyError):
                raise failure_of(reply, str(place))
            self._adopt(_owners(reply, slots, place))
            return
        assert failure is not None, "there is a seed"
        raise UnavailableError(f"no server of the cluster responds: {failure}") from failure

    def _adopt(self, owners: list[Place | None]) -> None:
        self._version += 1
        self._owners = [None if place is None else self.server(place) for place in owners]
        for place in [place for place in self._servers if place not in owners]:
            self._servers.pop(place).retire()  # It owns no bucket of this cache.
        logger.debug("redis.owners version=%d servers=%d", self._version, len(self._servers))

    # -- end -------------------------------------------------------------------------------------

    def sockets(self) -> list[Any]:  # Any: the socket type depends on the loop
        """Return all sockets."""
        return [each for server in self._servers.values() for each in server.sockets()]

    def close(self) -> None:
        """Close all connections immediately. Idempotent."""
        for server in self._servers.values():
            server.close()


def _checked(outcomes: list[Reply], *, is_read: bool) -> list[Reply]:
    errors = [each for each in outcomes if isinstance(each, CacheError)]
    if not errors:
        return outcomes
    rejected = [error for error in errors if isinstance(error, RejectedError)]
    if is_read or len(rejected) == len(outcomes):
        raise errors[0]
    for error in errors:
        if not isinstance(error, RejectedError):
            raise error
    raise IndeterminateError(
        f"{len(errors)} of {len(outcomes)} parts were not carried out: {errors[0]}"
    ) from errors[0]


def _may_repeat(outcome: Reply, *, is_read: bool, is_cluster: bool) -> bool:
    if isinstance(outcome, ReplyError):
        return kind_of(outcome) in TRANSIENT | REDIRECTIONS | {NO_SCRIPT}
    if isinstance(outcome, IndeterminateError):
        return is_read
    return is_cluster and isinstance(outcome, UnavailableError)


def _target(reply: Exception, sender: Place) -> Place:
    """Return where `MOVED 12 host:port` or `ASK …` points to; an empty host is the sender's."""
    try:
        host, _, port = str(reply).split(" ")[2].rpartition(":")
        return _place(host, int(port), sender)
    except (IndexError, ValueError) as error:
        raise RemoteProtocolError(f"{sender} sent a malformed redirection") from error


def _place(host: str, port: int, sender: Place) -> Place:
    if port not in range(2**16):
        raise ValueError("the port is out of range")
    return Place(sender.host if host in ("", "?") else host, port)


def _owners(reply: Reply, slots: Sequence[int], sender: Place) -> list[Place | None]:
    """Return the owner of each slot, from the response to `CLUSTER SLOTS`."""
    try:
        ranges = [
            (int(first), int(last), _place((host or b"").decode(), port, sender))
            for first, last, (host, port, *_), *_ in reply
        ]
    except (AttributeError, TypeError, ValueError) as error:
        raise RemoteProtocolError(f"{sender} sent a malformed list of slots") from error
    return [
        next((place for first, last, place in ranges if first <= slot <= last), None)
        for slot in slots
    ]
