"""The owner's side of `get_or_set`: of all callers in the cluster, one loads an absent key."""

from __future__ import annotations

import math
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.hlc import made_at, wall_of
from cache.cluster.loads.leases import Lease, LeaseAttempt, LeaseKey, Leases
from cache.cluster.loads.messages import (
    LOAD_BUSY,
    LOAD_FAILED,
    LOAD_PASSED,
    LOAD_PRESENT,
    LOAD_TOO_OLD,
    LOAD_YOURS,
    BeginLoad,
    EndLoad,
    LoadOutcome,
    LoadTurn,
    RenewLoad,
)
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.owner.replies import Handler, ReplyOrFuture
from cache.cluster.partitions.table import Table
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.ownership import Ownership, after
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import Done
from cache.codec import tags_of
from cache.metrics import Metrics
from cache.waits import MARK_BYTES, MARKS_MAX

WAIT_SECONDS: Final = 1.0
"""Seconds of one long poll. The caller then repeats its request, which shows that it is alive."""


class LoadService:
    """Grants leases on absent keys, and stores the loaded values."""

    def __init__(self, replication: ReplicationService, commits: Commits, metrics: Metrics) -> None:
        self._replication = replication
        self._commits = commits
        self._clock = replication.clock
        self._given = metrics.counter("loads.leases")
        self._outdated = metrics.counter("loads.outdated")
        self.leases = Leases()
        metrics.gauge("loads.running", lambda: len(self.leases.granted))
        self.handlers: dict[type, Handler] = {
            BeginLoad: self._on_begin,
            RenewLoad: self._on_renew,
            EndLoad: self._on_end,
        }
        replication.on_table(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        """End the leases of partitions that stay here under a new epoch.

        Another member may have owned such a partition in between. Its deletes of absent keys and its tag
        invalidations have left no entry that could outdate a lease.

        The waiters of a lease also wake if its holder is gone or its partition has moved.
        """
        for key, lease in list(self.leases.granted.items()):
            row = new.rows[key[0]]
            if row.owner == self._replication.member and row.epoch != old.rows[key[0]].epoch:
                self.leases.outdate(key)
            elif not self._may_store(key, lease):
                lease.notify_waiters(LOAD_BUSY, b"")

    def end_leases(self) -> None:
        """End all leases, because a substitute may have invalidated their keys during a stall."""
        self.leases.interrupt_all(self._clock.monotonic())

    def sweep(self, now: float) -> None:
        """End the leases that a dead holder or a moved partition has left behind."""
        self.leases.sweep(now, self._may_store)

    def _may_store(self, key: LeaseKey, lease: Lease) -> bool:
        is_owner = self._replication.owned.get(key[0]) is lease.ownership
        return is_owner and (
            lease.attempt is None or self._replication.is_alive(lease.attempt.member)
        )

    def _on_begin(self, message: BeginLoad, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.serve(message.partition)
        now = self._clock.monotonic()
        replica = ownership.replica
        value = replica.get(message.map, message.key, now)
        entry = replica.entry(message.map, message.key)
        is_lasting = entry is not None and entry.expires_at - now >= message.min_ttl < math.inf
        if value is not None and is_lasting:
            return LoadTurn(LOAD_PRESENT, value)
        key = (message.partition, message.map, message.key)
        lease = self.leases.current(key, ownership, now, self._replication.is_alive)
        if lease is None or lease.attempt is None:
            member = self._replication.member if peer is None else peer.member or ""
            wanted = Lease(
                ownership,
                version=None if entry is None else entry.version,
                attempt=LeaseAttempt(message.token, member, now, is_reload=message.min_ttl > 0),
                tags=frozenset(message.tags),
                ttl=message.ttl,
            )
            if lease is None:
                self.leases.grant(key, wanted)
            else:  # Otherwise constant reads of an absent row could keep the attempt waiting.
                self.leases.take_over(key, wanted)
            self._given.add()
        elif lease.attempt.token != message.token:
            attempt = lease.attempt
            if not message.polls:
                return LoadTurn(LOAD_BUSY, attempt.marks)
            # A refresh accepts the next lease after `LOAD_TOO_OLD`, but that lease's query can be older.
            has_old_query = lease.query is not None and lease.query is attempt.inherited
            is_too_old = message.needs_new_load or (has_old_query and message.min_ttl == math.inf)
            return _wait(lease, attempt, needs_new_load=is_too_old)
        granted_at = self._replication.next_timestamp() if message.min_ttl > 0 else 0
        replaces = self._digest(message, ownership)
        return LoadTurn(LOAD_YOURS, b"", ownership.epoch, replaces, granted_at)

    def _digest(self, message: BeginLoad | EndLoad, ownership: Ownership) -> tuple[int, int] | None:
        """Return the size and the hash of the key's live value, if it has one.

        A version cannot identify the value, because a new time to live changes the version.
        """
        entry = ownership.replica.entry(message.map, message.key)
        if entry is None or entry.value is None or entry.expires_at <= self._clock.monotonic():
            return None
        return len(entry.value), xxh3_64_intdigest(entry.value)

    def _is_old_value_left(self, message: EndLoad, ownership: Ownership) -> bool:
        """Return whether the key has a value that the load was to replace.

        That includes an old value that a dump or a merge has brought during a reload.
        """
        if (digest := self._digest(message, ownership)) is None:
            return False
        version = ownership.replica.version(message.map, message.key)
        return digest == message.replaces or made_at(*version) < wall_of(message.granted_at)

    def _held(
        self, message: RenewLoad | EndLoad, ownership: Ownership
    ) -> tuple[Lease, LeaseAttempt] | None:
        key = (message.partition, message.map, message.key)
        return self.leases.held(key, message.token, ownership)

    def _on_renew(self, message: RenewLoad, peer: Peer | None) -> ReplyOrFuture:
        if (held := self._held(message, self._replication.serve(message.partition))) is None:
            return LoadTurn(LOAD_BUSY, b"")
        _, attempt = held
        attempt.marks = message.marks[: MARK_BYTES * MARKS_MAX]
        attempt.renewed_at = self._clock.monotonic()
        return LoadTurn(LOAD_YOURS, b"")

    def _on_end(self, message: EndLoad, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.serve(message.partition)
        key = (message.partition, message.map, message.key)
        if (held := self._held(message, ownership)) is None:
            if message.outcome != LoadOutcome.NOTHING:  # A caller that only waited releases, too.
                self._outdated.add()
            is_absent = self._digest(message, ownership) is None
            if self.leases.must_reload(key, message.token, is_absent=is_absent):
                return LoadTurn(LOAD_BUSY, b"")
            if message.epoch != ownership.epoch or self._is_old_value_left(message, ownership):
                return LoadTurn(LOAD_BUSY, b"")
            return self._confirm(message)
        lease, attempt = held
        match message.outcome:
            case LoadOutcome.NOTHING:
                self.leases.release(key)
            case LoadOutcome.ERROR:
                self.leases.release(key, LOAD_FAILED, message.value)
            case LoadOutcome.PASS if not attempt.invalidated.isdisjoint(tags_of(message.value)):
                self.leases.release(key)
            case LoadOutcome.PASS:
                self.leases.release(key, LOAD_PASSED, message.value)
            case _:
                return self._store(message, key, lease, attempt)
        return Done()

    def _confirm(self, message: EndLoad) -> ReplyOrFuture:
        """Respond once the backups have the key's entry or its eviction.

        An earlier attempt may have written the entry, or a removal may have replaced an old value.
        """
        if message.outcome != LoadOutcome.STORE:
            return Done()
        ownership = self._replication.admit(message.partition)
        if (held := ownership.replica.entry(message.map, message.key)) is None:
            pending = ownership.last_discard(message.map, message.key, now=self._clock.monotonic())
        else:
            changes = [(message.map, message.key, held)]
            pending = self._commits.commit(ownership, changes, merging=True)
        return Done() if pending is None else after(Done(), pending)

    def _store(
        self, message: EndLoad, key: LeaseKey, lease: Lease, attempt: LeaseAttempt
    ) -> ReplyOrFuture:
        self._replication.check_size(message.key, message.value)
        ownership = self._replication.admit(message.partition)
        held = ownership.replica.entry(message.map, message.key)
        is_overtaken = held is not None and held.version != lease.version
        if is_overtaken or not attempt.invalidated.isdisjoint(tags_of(message.value)):
            self._outdated.add()
            self.leases.finish(key)
            if attempt.is_reload:  # A merge leaves the lease valid, and its value may be old.
                is_left = self._digest(message, ownership) is not None
            else:
                is_left = self._is_old_value_left(message, ownership)
            if is_left:
                return LoadTurn(LOAD_BUSY, b"")
            return self._confirm(message) if attempt.is_reload else Done()
        stamper = self._replication.stamper(message.map)
        has_store = message.map in self._replication.config.stores
        if has_store:  # A write that waits for the store on the other side of a split must win.
            entry = stamper.loaded(message.value, message.ttl, held)
        else:
            entry = stamper.live(message.value, stamper.expires_at(message.ttl))
        pending = self._commits.commit(
            ownership, [(message.map, message.key, entry)], merging=has_store
        )
        if pending is None:
            self.leases.finish(key, LOAD_PRESENT, message.value)
            return Done()
        self.leases.remove(key)  # The waiters get the value once the backups have it.
        notify = lease.notify_waiters
        pending.watch(
            lambda error: notify(LOAD_BUSY, b"") if error else notify(LOAD_PRESENT, message.value)
        )
        return after(Done(), pending)


def _wait(lease: Lease, attempt: LeaseAttempt, *, needs_new_load: bool) -> ReplyOrFuture:
    """Return a future of the lease's outcome, or of `LOAD_BUSY` after `WAIT_SECONDS`."""

    def wake(turn: int, value: bytes) -> None:
        is_too_old = needs_new_load and turn in (LOAD_PRESENT, LOAD_PASSED, LOAD_FAILED)
        poll.resolve(LoadTurn(LOAD_TOO_OLD, b"") if is_too_old else LoadTurn(turn, value))

    poll = LongPoll(
        WAIT_SECONDS,
        reply=lambda: LoadTurn(LOAD_BUSY, attempt.marks),
        on_end=lambda _: lease.waiters.pop(wake, None),
    )
    lease.waiters[wake] = None
    return poll.future
