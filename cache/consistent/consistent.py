"""`Consistent`, the type of `node.consistent`: structures that stay consistent through failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from cache.cluster.raft.status import GroupInfo
from cache.consistent.access import GroupAccess, GroupContext, check_name
from cache.consistent.election import ConsistentElection
from cache.consistent.group import Group
from cache.consistent.lock import ConsistentLock
from cache.consistent.log import BYTES_MAX, ENTRIES_MAX, ConsistentLog
from cache.consistent.map import ConsistentMap, ConsistentRegister
from cache.consistent.numbers import ConsistentCounter, ConsistentIds, ConsistentLatch
from cache.consistent.semaphore import ConsistentSemaphore
from cache.errors import RejectedError
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.values.durations import Wait
from cache.values.serializers import Serializer


class Consistent:
    """Returns handles of linearizable structures, which Raft or a shared log stores. Handles are cheap.

    Objects of different kinds are independent even if they share a name. Every write costs a round trip to
    the leader and one to a majority, so use them for coordination, not for caching.

    Args:
        groups: returns the group that holds the objects of a name, always the same one.
        clock: the node's clock.
        scope: owns the tasks that release abandoned locks.
        info: implements `info`.
        give_up: implements `give_up`.
    """

    def __init__(
        self,
        groups: Callable[[str], Group],
        clock: Clock,
        scope: Scope,
        *,
        info: Callable[[], dict[str, GroupInfo]],
        give_up: Callable[[str, str, bool], Awaitable[None]] | None = None,
    ) -> None:
        self._info = info
        self._give_up = give_up
        self._groups = groups
        self._clock = clock
        self._scope = scope
        self._contexts: dict[str, GroupContext] = {}

    def info(self) -> dict[str, GroupInfo]:
        """Return this node's view of each group, by name: role, leader, term, indexes, voters."""
        return self._info()

    async def give_up(self, group: str, uuid: str, *, assume_dead: bool = False) -> None:
        """Recover from quorum loss: discard a group and all its data on every member.

        An operator calls this on any member, after a majority of the logs was lost. The next
        use creates an empty group. Fencing tokens keep rising, because they start from its creator's wall
        clock. The shared log of one host can be given up only if it is damaged, and keeps its intact part.

        Args:
            group: the group's name, from `info`.
            uuid: the group's uuid, from `info`. It prevents discarding another group by mistake.
            assume_dead: asserts that the process of every voter that is not a live member has ended. Check
                that first: a majority that is only cut off keeps granting the same locks as the new group.
                A group on disks always needs it. There it asserts that no lost log will be restored.

        Raises:
            RejectedError: a majority may still exist, or a live member does not respond or agree. The message
                says what to do. Nothing has changed.
            IndeterminateError: a member failed after all had agreed. Another call resumes the work.
        """
        if self._give_up is None:
            raise RejectedError("groups cannot be given up from here; ask a member")
        await self._give_up(group, uuid, assume_dead)

    def register(
        self, name: str, *, serializer: Serializer | None = None
    ) -> ConsistentRegister[Any]:  # Any: the caller says what it stores
        """Return a handle of the register of that name."""
        return ConsistentRegister(self._access("register", name, serializer))

    def map(
        self, name: str, *, serializer: Serializer | None = None
    ) -> ConsistentMap[Any]:  # Any: the caller says what it stores
        """Return a handle of the consistent map `name`, which is separate from `Node.map(name)`."""
        return ConsistentMap(self._access("consistent map", name, serializer))

    def counter(self, name: str) -> ConsistentCounter:
        """Return a handle of the counter of that name."""
        return ConsistentCounter(self._access("counter", name))

    def lock(
        self, name: str, *, reentrant: bool = False, lease: Wait | None = None, wait: Wait = "1m"
    ) -> ConsistentLock:
        """Return a handle of the lock `name`, to be held in `async with`, which gives its fencing token.

        Args:
            name: identifies the lock on all members.
            reentrant: lets the holding task acquire it again through this handle; the group sees one hold.
            lease: the longest hold without `renew`, 0.1 s to a day; None: as long as this node's session.
            wait: the longest wait for the lock; 0: do not wait. The default exceeds `session_ttl` of all
                presets, so a waiter outlasts a holder that died.
        """
        return ConsistentLock(
            self._access("lock", name), reentrant=reentrant, lease=lease, wait=wait
        )

    def semaphore(self, name: str, permits: int) -> ConsistentSemaphore:
        """Return a handle of the semaphore `name`. All its users must pass the same `permits`."""
        return ConsistentSemaphore(self._access("semaphore", name), permits)

    def latch(self, name: str, count: int) -> ConsistentLatch:
        """Return a handle of the latch `name`. All its users must pass the same `count`."""
        return ConsistentLatch(self._access("latch", name), count)

    def ids(self, name: str, *, block: int = 100) -> ConsistentIds:
        """Return a handle of the id generator `name`. The handle reserves `block` ids at a time."""
        return ConsistentIds(self._access("ids", name), block)

    def election(self, name: str, *, serializer: Serializer | None = None) -> ConsistentElection:
        """Return a handle of the election of that name."""
        return ConsistentElection(self._access("election", name, serializer))

    def log(
        self,
        name: str,
        *,
        entries_max: int = ENTRIES_MAX,
        bytes_max: int = BYTES_MAX,
        serializer: Serializer | None = None,
    ) -> ConsistentLog[Any]:  # Any: the caller says what it stores
        """Return a handle of the log `name`. Its appends trim the log to `entries_max` and `bytes_max`."""
        access = self._access("log", name, serializer)
        return ConsistentLog(access, entries_max=entries_max, bytes_max=bytes_max)

    def _access(self, what: str, name: str, serializer: Serializer | None = None) -> GroupAccess:
        check_name(what, name)  # Check first, because `_groups` hashes the name.
        group = self._groups(name)
        context = self._contexts.get(group.name)
        if context is None:
            context = self._contexts[group.name] = GroupContext(group, self._clock, self._scope)
        return GroupAccess(what, name, context, serializer)
