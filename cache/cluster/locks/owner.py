"""The owner's side of locks: grants, renews and releases them, and queues the waiters.

A held lock is an entry of a hidden map, in the partition of the locked key. Its value identifies the holding
attempt, and its time to live is slightly longer than the lease. So it is replicated, migrates and expires
like any entry, and a promoted backup knows it. The queue is not replicated: waiters repeat their requests to
the new owner (see `queues.py`).

The fencing token is the timestamp of the entry that granted the lock. It only rises, because:

1. The owner's hybrid clock gives the entry a timestamp later than any that the owner has issued or seen.
2. The owner sends the token only after every replica (or `write_quorum`) has confirmed the entry. Each has
   then seen the timestamp, and issues later ones if it is promoted. A new replica sees the timestamp in the
   entry or in its tombstone, which stays for `tombstone_lifetime` after the release or expiry. If the
   tombstone is evicted, the replica sees the timestamp in `PartitionReplica.watermarks`.
3. If a replica has a later version from another side of a split, that version wins. If it is no longer a held
   lock, the owner grants the lock again with a later timestamp.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from cache.asyncio_cleanup import mark_retrieved
from cache.cluster.locks.messages import (
    LOCK_BUSY,
    LOCK_FREE,
    LOCK_FULL,
    LOCK_HELD,
    LOCK_LOST,
    POLL_SECONDS,
    AcquireLock,
    CheckLock,
    LockTurn,
    ReleaseLock,
    RenewLock,
)
from cache.cluster.locks.queues import PLACE_SECONDS, LockKey, LockQueues, Waiter
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.owner.replies import Handler, ReplyOrFuture
from cache.cluster.partitions.table import Table
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.ownership import Change, Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.transit import TRANSIT_MAX
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import OPERATION_MAX
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, NotOwnerError
from cache.metrics import Metrics
from cache.store.policies import LOCKS

TIMER_SLACK: Final = 0.001
"""Seconds added to the timer of a lease, because rounding can make a timer fire early."""

DRIFT_MAX: Final = 0.001
"""Fraction by which the clocks of holder and owner may differ in speed."""

BUSY: Final = LockTurn(LOCK_BUSY, 0, 0.0)
LOST: Final = LockTurn(LOCK_LOST, 0, 0.0)
FREE: Final = LockTurn(LOCK_FREE, 0, 0.0)


class LockService:
    """Grants the locks of the keys that this member owns."""

    def __init__(self, replication: ReplicationService, commits: Commits, metrics: Metrics) -> None:
        self._replication = replication
        self._commits = commits
        self._clock = replication.clock
        self._queues = LockQueues(replication.config.limits.lock_waiters_max)
        self._polls: dict[bytes, tuple[LongPoll, float]] = {}
        """The waiting request of each attempt, and the instant of its arrival."""
        self._timers: dict[LockKey, asyncio.TimerHandle] = {}
        self._given = metrics.counter("locks.given")
        self._rejected = metrics.counter("locks.refused")
        metrics.gauge("locks.waiting", lambda: len(self._queues))
        replication.on_table(self._on_table)
        self.handlers: dict[type, Handler] = {
            AcquireLock: self._on_acquire,
            RenewLock: self._on_renew,
            ReleaseLock: self._on_release,
            CheckLock: self._on_check,
        }

    def _held(self, ownership: Ownership, lock: LockKey) -> Entry | None:
        """Return the entry of a lock that is held now."""
        entry = ownership.replica.entry(lock[1], lock[2])
        if entry is None or entry.value is None or self._clock.monotonic() >= entry.expires_at:
            return None
        return entry

    # -- requests ----------------------------------------------------------------------------

    def _on_acquire(self, message: AcquireLock, peer: Peer | None) -> ReplyOrFuture:
        self._replication.check_size(message.key, b"")
        ownership = self._replication.admit(message.partition)
        lock, now = _lock_of(message), self._clock.monotonic()
        if ownership.replica.operations.get(_number(message.attempt)) is not None:
            return LOST  # A delayed request of an attempt that has released the lock.
        held = self._held(ownership, lock)
        if held is not None and held.value == message.attempt:
            # The earlier response was lost. Grant the lock again, with a new token.
            self._queues.leave(message.attempt)
            return self._grant(ownership, lock, message.attempt, message.lease, now)
        if held is None and lock not in self._queues:
            return self._grant(ownership, lock, message.attempt, message.lease, now)
        keep = min(message.wait, POLL_SECONDS)
        if keep <= 0:
            self._queues.leave(message.attempt)
            return BUSY
        waiter = Waiter(
            attempt=message.attempt,
            member=self._replication.member if peer is None else peer.member or "",
            lease=message.lease,
            requested_at=now - message.waited,
            kept_until=now + keep + PLACE_SECONDS,
        )
        if not self._queues.join(lock, waiter):
            self._rejected.add()
            return LockTurn(LOCK_FULL, 0, 0.0)
        poll = self._hold(message.attempt, now, keep)
        self._advance(lock)
        return poll.future

    def _on_renew(self, message: RenewLock, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.admit(message.partition, frees=True)
        lock, now = _lock_of(message), self._clock.monotonic()
        held = self._held(ownership, lock)
        if held is None or held.value != message.attempt:
            return LOST
        entry = self._replication.stamper(lock[1]).live(message.attempt, now + _kept(message.lease))

        def verdict() -> ReplyOrFuture:
            after = self._held(ownership, lock)
            is_ours = after is not None and after.value == message.attempt
            return LockTurn(LOCK_HELD, 0, 0.0) if is_ours else LOST

        return self._commit(ownership, (lock[1], lock[2], entry), [], verdict)

    def _on_release(self, message: ReleaseLock, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.admit(message.partition, frees=True)
        lock = _lock_of(message)
        held = self._held(ownership, lock)
        if held is None or held.value != message.attempt:
            if self._queues.leave(message.attempt):
                return FREE
            if (done := self._replication.find(ownership, _number(message.attempt))) is None:
                return LOST
            pending = self._commits.repeat(ownership, done, lock[1:])
            return FREE if pending is None else _decided(pending.future, lambda: FREE)
        done = OperationRecord(_number(message.attempt), "", lock[2], None)
        tombstone = self._replication.stamper(lock[1]).tombstone()
        response = self._commit(ownership, (lock[1], lock[2], tombstone), [done], lambda: FREE)
        self._advance(lock)
        return response

    def _on_check(self, message: CheckLock, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.serve(message.partition)
        held = self._held(ownership, _lock_of(message))
        return FREE if held is None else LockTurn(LOCK_HELD, 0, 0.0)

    # -- granting ----------------------------------------------------------------------------------

    def _grant(
        self, ownership: Ownership, lock: LockKey, attempt: bytes, lease: float, arrived_at: float
    ) -> ReplyOrFuture:
        """Grant `attempt` a lock that is free, or that it holds already."""
        now = self._clock.monotonic()
        given = self._replication.stamper(lock[1]).live(attempt, now + _kept(lease))

        def verdict() -> ReplyOrFuture:
            held = ownership.replica.entry(lock[1], lock[2])
            if held is not None and held.version == given.version and held.value == given.value:
                self._given.add()
                return LockTurn(LOCK_HELD, given.hlc, max(0.0, now - arrived_at))
            is_over = held is None or held.version <= given.version
            if is_over or self._held(ownership, lock) is not None:
                # The lease expired unconfirmed, or another side of a split granted the lock later.
                return BUSY
            # A replica had a later version, in which the lock is free.
            if ownership.replica.operations.get(_number(attempt)) is not None:
                return LOST  # The caller released the lock during the write.
            current = self._replication.admit(ownership.partition)
            return self._grant(current, lock, attempt, lease, arrived_at)

        return self._commit(ownership, (lock[1], lock[2], given), [], verdict)

    def _commit(
        self,
        ownership: Ownership,
        change: Change,
        operations: list[OperationRecord],
        verdict: Callable[[], ReplyOrFuture],
    ) -> ReplyOrFuture:
        """Write an entry. Once the replicas have it, `verdict` responds according to the winning version.

        A later version on a replica is not overwritten, because it may be another caller's lock.
        """
        pending = self._commits.commit(ownership, [change], operations, merging=True)
        return verdict() if pending is None else _decided(pending.future, verdict)

    def _advance(self, lock: LockKey) -> None:
        """Grant a free lock to its first waiter, and check again when the lease expires."""
        timer = self._timers.pop(lock, None)
        if timer is not None:
            timer.cancel()
        if lock not in self._queues:
            return
        try:
            ownership = self._replication.admit(lock[0])
        except CacheError:
            return  # The waiters get the error when they repeat their requests.
        now = self._clock.monotonic()
        if self._held(ownership, lock) is None:
            waiter = self._queues.next(lock, now, self._replication.is_alive)
            if waiter is None:
                return
            # A waiter that is between two polls learns from the next one that it holds the lock.
            poll, arrived_at = self._polls.get(waiter.attempt, (None, now))
            response = self._grant(ownership, lock, waiter.attempt, waiter.lease, arrived_at)
            if poll is not None:
                poll.follow(response)
            elif isinstance(response, asyncio.Future):
                response.add_done_callback(mark_retrieved)
        held = self._held(ownership, lock)
        if lock in self._queues and held is not None:
            delay = held.expires_at - self._clock.monotonic() + TIMER_SLACK
            loop = asyncio.get_running_loop()
            self._timers[lock] = loop.call_later(delay, self._advance, lock)

    # -- waiting -----------------------------------------------------------------------------

    def _hold(self, attempt: bytes, now: float, keep: float) -> LongPoll:
        """Start a long poll of `keep` seconds. An earlier poll of the same attempt gets `BUSY`."""
        if attempt in self._polls:
            earlier, _ = self._polls[attempt]
            earlier.respond()
        poll = LongPoll(keep, reply=lambda: BUSY, on_end=lambda _: self._polls.pop(attempt))
        self._polls[attempt] = (poll, now)
        return poll

    def _on_table(self, old: Table, new: Table) -> None:
        """Fail the polls for locks whose partition has moved, so that the waiters go to the new owner."""
        for lock in self._queues.locks():
            if lock[0] not in self._replication.owned:
                while (
                    waiter := self._queues.next(lock, 0.0, self._replication.is_alive)
                ) is not None:
                    if waiter.attempt in self._polls:
                        poll, _ = self._polls[waiter.attempt]
                        poll.fail(NotOwnerError("the key's partition moved"))


def _decided(
    confirmed: asyncio.Future[None], verdict: Callable[[], ReplyOrFuture]
) -> asyncio.Future[Reply]:
    """Return a future of the result of `verdict`, which runs once `confirmed` has resolved."""
    decided: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    def finish(done: asyncio.Future[Any]) -> None:  # Any: None, or the reply of another verdict
        if decided.done():
            return
        error = done.exception()
        if error is not None:
            decided.set_exception(error)
            return
        try:
            reply: Any = verdict() if done is confirmed else done.result()
        except CacheError as rejection:
            decided.set_exception(rejection)
            return
        if isinstance(reply, asyncio.Future):
            reply.add_done_callback(finish)
        else:
            decided.set_result(reply)

    confirmed.add_done_callback(finish)
    return decided


def _kept(lease: float) -> float:
    """Return the seconds for which an owner keeps a lock: slightly more than the holder's lease.

    On a new or repaired replica, the time to live is shorter by the round-trip time to its member. If that
    exceeds `TRANSIT_MAX`, only the fencing token protects after the owner dies.
    """
    return lease * (1 + DRIFT_MAX) + TRANSIT_MAX


def _number(attempt: bytes) -> int:
    """Return the operation number that records the release by `attempt`."""
    return int.from_bytes(attempt[:8], "big") & OPERATION_MAX


def _lock_of(message: AcquireLock | RenewLock | ReleaseLock | CheckLock) -> LockKey:
    return (message.partition, LOCKS + message.map, message.key)
