"""The replicas that a member holds, and the decision whether it may serve or write a partition now.

The other parts of replication are built on this state: `commits.py` and `sending.py` write as the owner,
`holder.py` receives writes as a backup, `handover.py` releases partitions, `settler.py` prepares the owner of
a new epoch, `repair.py` makes replicas equal, and `upkeep.py` expires entries.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Iterator, Sequence

from xxhash import xxh3_64_intdigest

from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.hlc import HybridClock, loaded_above, origin_hash
from cache.cluster.ids import Address, MemberId
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.partitions.service import PartitionService
from cache.cluster.partitions.table import Row, Table
from cache.cluster.replication.ahead import may_be_incomplete, may_have_lost_table, members_ahead
from cache.cluster.replication.budget import MemoryBudget
from cache.cluster.replication.digest import seed_of
from cache.cluster.replication.entries import Entry, Guarded, Stamper, entry_of, shared_origin
from cache.cluster.replication.former_holders import FormerHolders, former_seconds
from cache.cluster.replication.messages import EntryRecord, OperationRecord, OperationsFinished
from cache.cluster.replication.operations import DROPPED, SPAN_BITS, Callers, Unsorted
from cache.cluster.replication.ownership import (
    Change,
    Ownership,
    PendingWrite,
    ServingHook,
    Unconfirmed,
)
from cache.cluster.replication.recent import RecentReads
from cache.cluster.replication.replica import PartitionReplica, apply_plain
from cache.cluster.replication.transit import DelayedTtls, RoundTrips
from cache.cluster.replication.usage import MapUsage
from cache.cluster.replication.window import Windows
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import (
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OverloadedError,
    RemoteProtocolError,
    ResultLostError,
    UnavailableError,
)
from cache.metrics import Metrics
from cache.store.policies import Policies


class ReplicationService:
    """Holds this member's replicas, follows the partition table, and admits operations."""

    has_received_entries = False
    """Whether this member has accepted a write, a copy, an offer or a comparison from another one."""
    transferred_at = -math.inf
    """The instant at which this member last dumped, loaded, copied or merged entries."""
    has_lower_quorum = False
    """Whether a backup may lack an acknowledged write. It stays set when the last such owner is gone."""
    awaits_approval = False
    """Whether the quorum is missing because a cluster has not admitted this member."""
    _doubts_table_until = -math.inf
    """The instant until which a former coordinator's last table may matter; see `may_have_lost_table`."""
    _left_alone_at = -math.inf
    """The last instant at which a failure took the only backup of a partition that is owned here."""
    held: frozenset[int] = frozenset()
    """The partitions that reject calls, because only paused siblings have their entries."""
    rejects_all_calls = False
    """Whether all partitions reject calls, because a dump or a paused sibling may have later entries."""
    has_quorum = True
    """Whether `member_quorum` members are in view."""
    uses_dumps = False
    """Whether this member loads dumps, which can bring the writes of a substitute that has stopped."""
    late_dumps_until = -math.inf
    """The instant until which an absent key may still arrive in the dump of a host that starts late."""
    on_left_alone: Callable[[Ownership], None]
    """Called before a partition loses a last backup that may still run. `HeldRows` sets this."""
    fence: Callable[[Ownership, int], None]
    """Ends an epoch of this owner. `Handover` sets this to its `fence`."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        member: MemberId,
        partitions: PartitionService,
        rpc: RpcEndpoint,
        clock: Clock,
        metrics: Metrics,
        scope: Scope,
        guard: LoopGuard,
    ) -> None:
        self.config, self.member = config, member
        self.partitions = partitions
        self.rpc = rpc
        self.clock, self.scope = clock, scope
        self._guard = guard
        self.hlc = HybridClock()
        self.delayed_ttls = DelayedTtls()
        self.round_trips = RoundTrips()
        self.windows = Windows(self.config)
        self.origin = shared_origin(origin_hash(member))
        self.policies = Policies(config.maps)
        self.budget = MemoryBudget(
            config.limits.memory_bytes_max,
            self.policies,
            value_bytes_max=config.limits.value_bytes_max,
        )
        self.guarded = Guarded()  # `CounterGuard` maintains it.
        self.callers = Callers()
        self.replicas: dict[int, PartitionReplica] = {}
        self.unsorted = Unsorted(self.callers, self.replicas)
        self.comparisons = [0] * config.partition_count
        """For each partition: how often another member has requested digests of this replica."""
        self.owned: dict[int, Ownership] = {}
        self.serving: list[PartitionReplica | None] = [None] * config.partition_count
        """For each partition: its replica if this member serves it now, otherwise None. Hot path."""
        self.validity = partitions.stalls.validity
        self.recent = RecentReads(config.limits.recent_bytes_max, self._guard.is_here)
        """Decoded values of recently read keys in the served partitions."""
        self.has_retired, self.awaits_dumps = False, False
        self._awaits_last_run = False
        self._replica_count_min = config.replica_count
        self.unconfirmed: dict[Unconfirmed, None] = {}
        """Writes that wait for other replicas. `Commits` maintains them."""
        self.backlog: dict[MemberId, dict[PendingWrite, None]] = {}
        """For each holder: writes to resend and those behind them, in order. See `Sender._send_later`."""
        self.unconfirmed_count = 0  # Counts every write of a batch.
        self.needs_repair: dict[int, float] = {}
        """The instant of the last `request_repair` for each partition that `Repair` has yet to compare."""
        self.on_repair_needed: Callable[[int], None] = lambda _: None
        self.on_taken_over: Callable[[Ownership], None] = lambda _: None
        """Called when the owner of a new epoch is up to date, before it admits a write."""
        self.on_serving: ServingHook | None = None
        self._lost_until: dict[int, float] = {}
        self._former_holders = FormerHolders(former_seconds(config.gossip))
        self._table_hooks: list[Callable[[Table, Table], None]] = []
        self._absurd = metrics.counter("replication.absurd_versions")
        self._register_gauges(metrics)
        partitions.subscribe(self._on_table)

    def on_table(self, hook: Callable[[Table, Table], None]) -> None:
        """Call `hook(old, new)` after this service followed a new table."""
        self._table_hooks.append(hook)

    def replica_of(self, partition: int) -> PartitionReplica:
        """Return this member's replica of a partition, creating an empty one on first use."""
        replica = self.replicas.get(partition)
        if replica is None:
            replica = self.replicas[partition] = PartitionReplica(
                tombstone_lifetime=self.config.tombstone_lifetime,
                usage=self.budget.usage,
                unsorted=self.unsorted,
            )
        return replica

    def drop_replica(self, partition: int) -> None:
        """Discard this member's replica of a partition."""
        self.unsorted.sort()
        replica = self.replicas.pop(partition, None)
        if replica is not None:
            replica.close()

    def check_may_share(self, partition: int, replica: PartitionReplica) -> None:
        """Raise a `CacheError` if entries of `replica` could restore deleted keys on another member.

        Call this before each message, because a long stall can interrupt a transfer (see `stalls.py`).
        Epochs are no fence here, because a restarted cluster has lower ones.
        """
        self.partitions.stalls.check_not_outlived()
        if self.replicas.get(partition) is not replica:
            raise UnavailableError("this member has discarded the replica")

    def address_of(self, member: MemberId) -> Address | None:
        """Return where a holder listens, if the table knows it."""
        return self.partitions.table.addresses.get(member)

    def is_stranded(self, holder: MemberId) -> bool:
        """Return whether `holder` is dead or has left, and no table can remove it for lack of a quorum."""
        return not self.has_quorum and not self.partitions.is_in_view(holder)

    def is_alive(self, caller: str) -> bool:
        """Return whether a caller is this member or in the table. A client, whose id is empty, counts too."""
        return caller in ("", self.member) or self.address_of(MemberId(caller)) is not None

    def usage_of(self, map_name: str) -> MapUsage:
        """Return the statistics of a map on this member."""
        return self.budget.usage.of(map_name)

    def next_timestamp(self) -> int:
        """Return a version timestamp later than any that this member has seen.

        The wall time is capped at the end of `validity`, because the member may have stalled since it
        admitted the write. A later time would let that write undo those that a successor has acknowledged.
        A hot path that calls `hlc` directly must read the wall clock before `admit` instead.
        """
        wall, overrun = self.clock.wall(), self.clock.monotonic() - self.validity.until
        return self.hlc.next_timestamp(wall - overrun if overrun > 0 else wall)

    def tombstones(self, map_name: str, keys: Sequence[bytes]) -> list[Change]:
        """Return a delete of each key. This is faster than a `Stamper`, which reads the clocks for each."""
        if not keys:
            return []
        first, origin = self.next_timestamp(), self.origin
        timestamps = (first, *self.hlc.next_timestamps(0.0, len(keys) - 1))
        ends_at = self.clock.monotonic() + self.config.tombstone_lifetime
        return [
            (map_name, key, Entry(None, timestamp, origin, ends_at))
            for key, timestamp in zip(keys, timestamps, strict=True)
        ]

    def tombstone_above(self, held: tuple[int, int]) -> Entry:
        """Return a tombstone that replaces the version `held`, and loses to every later write."""
        version = loaded_above(held, self.next_timestamp(), self.origin)
        return Entry(None, *version, self.clock.monotonic() + self.config.tombstone_lifetime)

    def stamper(self, map_name: str) -> Stamper:
        """Return the `Stamper` for one operation on a map."""
        lifetime, ttl = self.config.tombstone_lifetime, self.policies.of(map_name).ttl
        stamper = Stamper(self.clock.monotonic(), self.next_timestamp, self.origin, lifetime, ttl)
        stamper.may_be_in_late_dump = stamper.now < self.late_dumps_until
        return stamper

    def may_regain_entries(self, partition: int) -> bool:
        """Return whether a partition has lost all replicas, which may still return from a split."""
        return self.clock.monotonic() < self._lost_until.get(partition, -math.inf)

    @property
    def stalled(self) -> bool:
        """Whether the event loop has stalled and this member has not checked its table since."""
        return self.clock.monotonic() > self.validity.until

    @property
    def backups_may_lag(self) -> bool:
        """Whether a listed backup may lack an acknowledged write, so that it must serve no read."""
        return self.has_lower_quorum or self.clock.monotonic() < self._doubts_table_until

    def set_quorum(self, *, reached: bool) -> None:
        """Serve only while enough members are in view."""
        if reached != self.has_quorum:
            self.has_quorum = reached
            self._refresh_all()

    def set_replica_counts(self, counts: Iterable[int]) -> None:
        """Update `Ownership.replica_count_min` from the `replica_count` of each member with data."""
        lowest = min((self.config.replica_count, *counts))
        if lowest != self._replica_count_min:
            self._replica_count_min = lowest
            for ownership in self.owned.values():
                ownership.replica_count_min = lowest

    def set_awaiting_dumps(self, *, awaits: bool) -> None:
        """Reject all operations while entries are in dumps, because a missing counter would restart at 0.

        A starting member waits for those dumps. A leaving one also sets this flag, if it gets a partition
        whose latest entries another member has dumped.
        """
        self._awaits_last_run = awaits
        self._update_awaits_dumps()

    def hold_partitions(self, partitions: frozenset[int] | None) -> None:
        """Reject calls for these partitions, or for all if None, and release the others.

        `set_awaiting_dumps` does not end this wait.
        """
        self.rejects_all_calls, listed = partitions is None, partitions or frozenset()
        changed, self.held = self.held ^ listed, listed
        self._update_awaits_dumps()
        for partition in sorted(changed & self.owned.keys()):
            self.refresh_serving(partition)

    def awaits_entries(self, partition: int) -> bool:
        """Return whether a dump or a blocked worker may have later entries of a partition."""
        return self.awaits_dumps or partition in self.held

    def _update_awaits_dumps(self) -> None:
        if (awaits := self._awaits_last_run or self.rejects_all_calls) != self.awaits_dumps:
            self.awaits_dumps = self.partitions.awaits_entries = awaits
            self._refresh_all()

    def retire(self) -> None:
        """Stop serving permanently, also as a backup, because the replicas are dumped or abandoned."""
        self.has_retired = True
        self._refresh_all()

    def isolate(self) -> None:
        """Keep later changes from reaching holders and listeners, because the event loop has stopped."""
        for ownership in self.owned.values():
            ownership.holders, ownership.held_by = {}, ()
            ownership.replica.listener = None

    def _refresh_all(self) -> None:
        for partition in sorted(self.owned):
            self.refresh_serving(partition)

    def check_member_quorum(self) -> None:
        """Raise `NoQuorumError` while fewer members are in view than the member quorum.

        Every operation calls this, so it also rejects calls from another thread or a forked child.
        """
        self._guard.check()
        if not self.has_quorum:
            if self.awaits_approval and not self.has_retired:
                raise NoQuorumError(f"{self.member} waits for approval to join (`cache approve`)")
            if self.has_retired or self.config.member_quorum == 1:
                raise NotOwnerError(f"{self.member} has left the cluster")
            raise NoQuorumError(
                f"fewer live members in view than member_quorum={self.config.member_quorum}"
            )

    # -- owner side --------------------------------------------------------------------------

    def check_current(self) -> None:
        """Raise a `RejectedError` if this member lacks the member quorum or has stalled."""
        self.check_member_quorum()
        if self.stalled:
            raise NotOwnerError(f"{self.member} was stalled and is checking its table")

    def serves(self, ownership: Ownership) -> bool:
        """Return whether `serve` would return this ownership; for callers that have awaited since."""
        partition = ownership.partition
        is_owner = self.owned.get(partition) is ownership and ownership.serving
        return is_owner and self.serving[partition] is not None and not self.stalled

    def has_new_epoch(self, partition: int, since: Table) -> bool:
        """Return whether this member owns the partition in another epoch than in `since`."""
        ownership = self.owned.get(partition)
        return ownership is not None and ownership.epoch != since.rows[partition].epoch

    def check_same_epoch(self, partition: int, since: Table) -> None:
        """Raise `UnavailableError` if this member owns the partition in another epoch than in `since`.

        A request that has waited on its owner calls this before it continues, and its caller retries.
        A change of the epoch may roll back writes and discard results without effect. Without the check:

        1. A pipeline sets a key, and waits for the load of another one.
        2. This member is replaced, rolls the write back, and regains the partition.
        3. The pipeline increments the old value, and the retry of the first write overwrites the sum.
        """
        if self.has_new_epoch(partition, since):
            raise UnavailableError(
                f"partition {partition} moved while the request waited on its owner"
            )

    def serve(self, partition: int, *, merging: bool = False, reading: bool = False) -> Ownership:
        """Return the ownership of a partition that this member serves now.

        `merging` means that the caller brings earlier entries, which are accepted while dumps are awaited.
        `reading` means that the caller writes nothing. A new owner that has all acknowledged writes
        then serves before it has compared its replica with the others.

        Raises:
            NoQuorumError: too few members are in view.
            NotOwnerError: another member owns the partition, or this one cannot serve it at the moment.
        """
        self.check_member_quorum()
        if self.clock.monotonic() > self.validity.until:
            raise NotOwnerError(f"{self.member} was stalled and is checking its ownership")
        ownership = self.owned.get(partition)
        if ownership is not None and self.serving[partition] is not None:
            return ownership
        may_lack_writes = ownership is None or ownership.is_incomplete or self.backups_may_lag
        is_early = (
            reading and ownership is not None and ownership.only_settles and not may_lack_writes
        )
        if ownership is None or not (ownership.serving or is_early) or self.has_retired:
            raise self.not_served(partition)
        if self.awaits_dumps and not merging:
            raise NotOwnerError(
                f"{self.member} waits for the dumps of the last run, or for a blocked worker"
            )
        if partition in self.held and not merging:
            raise NotOwnerError(
                f"all workers with the entries of partition {partition} are blocked or paused"
            )
        return ownership

    def note_transfer(self) -> None:
        """Record that entries have moved, so that members keep waiting for the rest of their dumps."""
        self.transferred_at = self.clock.monotonic()

    def not_served(self, partition: int) -> NotOwnerError:
        """Return the error for a request to a partition that this member does not serve."""
        return NotOwnerError(f"partition {partition} is not served by {self.member}")

    def admit(self, partition: int, *, frees: bool = False) -> Ownership:
        """Return the ownership of a partition that may be written to now.

        A write that `frees` memory, or needs no more of it, is admitted however much is held.
        Batches do not pass this method, so a new rule also belongs in `admit_batch`.

        Raises:
            NotOwnerError: this member does not serve the partition.
            NoQuorumError: too few members or replicas are left.
            OverloadedError: too much memory is held, or too many writes are unconfirmed.
            UnavailableError: a write has timed out, and a backup has yet to confirm it.
        """
        ownership = self.serve(partition)
        if self.config.write_quorum is not None:
            self.check_write_quorum(ownership)
        if ownership.overdue_count:  # The hot path saves the call.
            ownership.check_not_overdue()
        self.check_capacity(frees=frees)
        return ownership

    def admit_batch(self) -> None:
        """Apply the rules of `admit` that concern the whole member, once for a batch of writes.

        `Commits.put_each` applies the others to each key: `serving`, `check_write_quorum` and
        `Ownership.check_not_overdue`.

        Raises:
            RejectedError: this member accepts no writes at the moment.
        """
        self.check_current()
        self.check_capacity()

    def check_size(self, key: bytes, value: bytes) -> None:
        """Raise `RemoteProtocolError` if the key or value is too large. Callers check their own limits."""
        limits = self.config.limits
        if len(key) > limits.key_bytes_max or len(value) > limits.value_bytes_max:
            raise RemoteProtocolError(
                f"key of {len(key)} bytes or value of {len(value)} bytes is over the limits of"
                f" {self.member} (limits.key_bytes_max={limits.key_bytes_max},"
                f" limits.value_bytes_max={limits.value_bytes_max}); set the same limits everywhere"
            )

    def check_capacity(self, *, frees: bool = False) -> None:
        """Free excess results. Raise `OverloadedError` for too much memory or too many unconfirmed writes."""
        usage = self.budget.usage
        if (usage.bytes > usage.bytes_due or usage.bytes > self.budget.full_bytes) and not frees:
            self.limit_results()
            if self.budget.is_full():
                raise OverloadedError(
                    f"{self.member} holds {self.budget.usage.bytes} bytes, far over "
                    f"limits.memory_bytes_max={self.budget.usage.limit}"
                )
        if self.unconfirmed_count >= self.config.limits.pending_writes_max:
            raise OverloadedError(
                f"{self.unconfirmed_count} writes of {self.member} wait for other replicas "
                "(limits.pending_writes_max)"
            )

    def request_repair(self, partition: int) -> None:
        """Compare the replicas of an owned partition soon, because some may lack a write."""
        self.needs_repair[partition] = self.clock.monotonic()
        self.on_repair_needed(partition)

    def may_lack_write(self, partition: int) -> bool:
        """Return whether a backup may lack an acknowledged write that is no longer pending."""
        ownership = self.owned.get(partition)
        is_settling = ownership is not None and not ownership.settled
        return self.has_lower_quorum and (is_settling or partition in self.needs_repair)

    def has_write_below_quorum(self, partition: int, live: Container[MemberId]) -> bool:
        """Return whether some acknowledged write is on fewer than `write_quorum` of the `live` replicas."""
        quorum, ownership = self.config.write_quorum, self.owned.get(partition)
        if quorum is None or ownership is None:
            return False
        return ownership.has_write_below(quorum, live)

    def check_write_quorum(self, ownership: Ownership) -> None:
        """Raise if the table lists fewer replicas than the write quorum; see `Ownership.check_quorum`."""
        if self.config.write_quorum is not None:
            ownership.check_quorum("write_quorum", self.config.write_quorum)

    def find(
        self, ownership: Ownership, operation: int, finished_below: int = 0
    ) -> OperationRecord | None:
        """Return the record of an operation that has already run, or None.

        `finished_below` is the number below which the caller has declared its operations over.

        Raises:
            IndeterminateError: this request was delayed until its caller stopped waiting, so the record may
                have been discarded.
            ResultLostError: the operation ran, and its result was dropped to free memory.
        """
        callers, done = self.callers, ownership.replica.operations
        if finished_below:
            callers.advance(finished_below)
        if operation < callers.finished_below.get(operation >> SPAN_BITS, 0):
            raise IndeterminateError("the request arrived after its caller had stopped waiting")
        found = done.get(operation)
        if found is not None and found.result == DROPPED:
            raise ResultLostError(
                "the operation has already run, but its large result was discarded"
            )
        return found

    def note_finished(self, report: OperationsFinished) -> None:
        """Release the results that a caller no longer needs."""
        self.callers.advance(report.finished_below)
        for partition, operation in report.received:
            if (replica := self.replicas.get(partition)) is not None:
                replica.operations.drop_result(operation)

    def report_finished(self, report: OperationsFinished) -> None:
        """Pass a caller's report to all holders, including this one. Best effort."""
        self.note_finished(report)
        for member, address in self.partitions.table.addresses.items():
            if member != self.member and self.partitions.is_in_view(member):
                self.rpc.notify(address, report)

    def remember(self, replica: PartitionReplica, operations: Sequence[OperationRecord]) -> None:
        """Record operations in a replica, and free results if they use too much memory."""
        for operation in operations:
            if operation.ttl is None:
                replica.operations.remember(operation)
            else:
                replica.operations.inherit(operation, self.clock.monotonic())
        self.limit_results()

    def remember_unchanged(self, replica: PartitionReplica, operation: OperationRecord) -> None:
        """Record an operation that changed nothing, and free results if they use too much memory."""
        replica.operations.remember_unchanged(operation)
        self.limit_results()

    def limit_results(self) -> None:
        """Discard finished operations if a search is due, and large results if memory is still short.

        The search visits every replica, so it runs rarely, see `Usage.plan_result_search`.
        """
        usage = self.budget.usage
        if usage.result_bytes > usage.result_bytes_due or usage.bytes > usage.bytes_due:
            for held in self.replicas.values():
                held.operations.discard_finished(self.callers)
            if usage.has_excess_results():
                for held in self.replicas.values():
                    held.operations.drop_results()
            usage.plan_result_search()

    # -- following the table -----------------------------------------------------------------

    def _on_table(self, old: Table, new: Table) -> None:
        rows, owned = new.rows, self.owned
        self._former_holders.follow(old, new, self.clock.monotonic())
        for partition in self.partitions.just_lost:
            self._lost_until[partition] = self.clock.monotonic() + self.config.tombstone_lifetime
        if is_doubtful := may_have_lost_table(old, new):
            self._doubts_table_until = self.clock.monotonic() + former_seconds(self.config.gossip)
        frozen = [partition for partition, ownership in owned.items() if ownership.frozen]
        taken: list[int] = []
        for partition in dict.fromkeys((*new.changed_since(old), *frozen)):
            row, ownership = rows[partition], owned.get(partition)
            if row.owner == self.member:
                if ownership is None or row.epoch != ownership.epoch:
                    taken.append(partition)
                if ownership is None:
                    self._take_over(partition, old, new)
                elif row != ownership.row or ownership.frozen:
                    if row.epoch != ownership.epoch:  # A backup may have rejected writes.
                        self.request_repair(partition)
                        ownership.replica.operations.discard_unsent()
                        self._begin_epoch(ownership, old, new)
                    elif ownership.frozen and is_doubtful:  # The handover may have taken place.
                        self._compare_after_release(ownership, new)
                    self._before_dropping_backups(ownership, row)
                    ownership.update(row)
            elif ownership is not None:
                del self.owned[partition]
                ownership.replica.demote()
                ownership.abandon(IndeterminateError("the partition moved during the write"))
            self.refresh_serving(partition)
        self.budget.follow(old, new)
        for hook in self._table_hooks:
            hook(old, new)
        for partition in taken:
            if owned[partition].settling is None:  # Otherwise `Settler` calls it.
                self.on_taken_over(owned[partition])

    def _before_dropping_backups(self, ownership: Ownership, row: Row) -> None:
        """Protect the pending writes if a backup that `row` drops may have replaced this member."""
        if self.uses_dumps and self.stalled and _drops_awaited_backup(ownership, row):
            self.fence(ownership, row.epoch + 1)
        backups = ownership.row.replicas[1:]
        if len(row.replicas) == 1 and any(map(self.partitions.may_be_cut_off, backups)):
            self._left_alone_at = self.clock.monotonic()
            if self.config.stores:
                self.on_left_alone(ownership)

    def has_seen_failure(self, since: float) -> bool:
        """Return whether this member has stalled, seen a failure or lost a last backup after an instant."""
        return self._left_alone_at > since or self.partitions.has_seen_failure(since)

    def dropped_backups(self) -> set[MemberId]:
        """Return the members whose outdated tables may list them as backups of the partitions owned here."""
        table, now = self.partitions.table, self.clock.monotonic()
        return {
            member
            for partition in self.owned
            for member in (
                *table.rows[partition].joining,
                *self._former_holders.of(partition, table, now),
            )
        } - {self.member}

    def _take_over(self, partition: int, old: Table, new: Table) -> None:
        row = new.rows[partition]
        ownership = Ownership(partition, row, self.replica_of(partition))
        ownership.former_owner = old.rows[partition].owner
        self._begin_epoch(ownership, old, new)
        ownership.quorum_of = self.config.replica_count if self.has_lower_quorum else None
        ownership.replica_count_min = self._replica_count_min
        self.owned[partition] = ownership

    def _begin_epoch(self, ownership: Ownership, old: Table, new: Table) -> None:
        """Prepare for a new epoch. Another member may have owned the partition between `old` and `new`."""
        partition, now = ownership.partition, self.clock.monotonic()
        ownership.replica.take_over(now)
        ownership.is_incomplete |= may_be_incomplete(partition, old, new)
        former = self._former_holders.of(partition, new, now)
        ownership.unsettle(
            members_ahead(
                ownership, old, new, former=former, has_lower_quorum=self.has_lower_quorum
            )
        )

    def _compare_after_release(self, ownership: Ownership, new: Table) -> None:
        """Serve only once the other holders accept this epoch. They reject it after a handover."""
        partition = ownership.partition
        former = self._former_holders.of(partition, new, self.clock.monotonic())
        others = dict.fromkeys((*new.rows[partition].holders, *former))
        ownership.unsettle([one for one in others if one != self.member])

    def refresh_serving(self, partition: int) -> None:
        """Recompute `serving` for one partition."""
        ownership = self.owned.get(partition)
        serves = ownership is not None and ownership.serving and self.has_quorum
        serves = serves and not (self.has_retired or self.awaits_entries(partition))
        before, now = self.serving[partition], ownership.replica if ownership and serves else None
        if before is not None and before is not now and before.recent is not None:
            before.recent.stop_serving()
            before.recent = None
        self.serving[partition] = now
        self.budget.accounts.clear()
        if self.on_serving is not None and now is not before:
            self.on_serving(partition, before, now)
        if ownership is not None and serves:
            ownership.former_owner, ownership.merged_maps = None, ()

    # -- received entries --------------------------------------------------------------------

    def received(self, record: EntryRecord, at: float) -> Entry:
        """Return the entry of a record, whose time to live counts from the instant `at`."""
        origin, lifetime = shared_origin(record.origin), self.config.tombstone_lifetime
        return entry_of(
            record.value, record.hlc, origin, record.ttl, now=at, tombstone_lifetime=lifetime
        )

    def apply_records(
        self, replica: PartitionReplica, records: Sequence[EntryRecord]
    ) -> list[EntryRecord]:
        """Apply an owner's records by version; return the later versions that the replica already has.

        The hybrid clock must have accepted their latest timestamp.
        """
        now = self.clock.monotonic()
        newer = []
        for record in records:
            name, key, entry = record.map, record.key, self.received(record, now)
            if entry.value is not None and (
                apply_plain(replica, name, key, entry, seed_of(name), xxh3_64_intdigest)
                is not False
            ):
                continue
            if not replica.apply(name, key, entry) and replica.is_later(name, key, entry):
                newer += replica.records_for([(name, key)], now)
        return newer

    def screened(
        self, replica: PartitionReplica, records: Sequence[EntryRecord], counted_from: float
    ) -> Iterator[tuple[str, bytes, Entry]]:
        """Yield the map, key and entry of each record that an owner may take from another replica.

        An entry becomes a tombstone if the owner may have overwritten and evicted it. Times to live count
        from the instant `counted_from`.
        """
        wall = self.clock.wall()
        for record in records:
            if self.hlc.observe(record.hlc, wall):
                name, key, entry = record.map, record.key, self.received(record, counted_from)
                yield name, key, replica.screen(name, key, entry, counted_from)
            else:
                self._absurd.add()  # Far in the future: it would beat every write from now on.

    # -- readings ----------------------------------------------------------------------------

    def _register_gauges(self, metrics: Metrics) -> None:
        metrics.gauge("replication.partitions_owned", lambda: len(self.owned))
        metrics.gauge("replication.entries", self._count_entries)
        metrics.gauge("replication.bytes", self._count_bytes)
        metrics.gauge("replication.result_bytes", lambda: self.budget.usage.result_bytes)
        metrics.gauge("replication.recent_bytes", lambda: self.recent.size_bytes)
        metrics.gauge("replication.recent_forgotten", lambda: self.recent.clear_count)
        metrics.gauge("dumps.missing_seconds", self.missing_dump_seconds)

    def missing_dump_seconds(self) -> float:
        """Return the seconds for which the guarded partitions still wait for their dump; 0 without any."""
        left = self.late_dumps_until - self.clock.monotonic()
        return max(0.0, left) if self.guarded.partitions else 0.0

    def _count_entries(self) -> float:
        return sum(replica.entry_count for replica in self.replicas.values())

    def _count_bytes(self) -> float:
        return sum(replica.size_bytes for replica in self.replicas.values())


def _drops_awaited_backup(ownership: Ownership, row: Row) -> bool:
    """Return whether `row` drops a backup that has yet to confirm an unacknowledged write."""
    dropped = {*ownership.row.replicas, *ownership.joined}.difference(row.replicas)
    return any(not one.is_over and dropped.intersection(one.waiting) for one in ownership.pending)
