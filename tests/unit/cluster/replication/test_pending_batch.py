"""Batches of pending writes, and the outcome of each write when an event affects only one of them."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import permutations

import pytest

from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Row
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import KeyVersion
from cache.cluster.replication.ownership import Ownership, PendingBatch, PendingWrite, Unconfirmed
from cache.cluster.replication.replica import PartitionReplica
from cache.errors import IndeterminateError

A, B, C = (MemberId(f"{name}#1") for name in "abc")
ERROR = IndeterminateError("deposed")


def owning(partition: int, *replicas: MemberId) -> Ownership:
    replica = PartitionReplica(tombstone_lifetime=60.0)
    return Ownership(partition, Row(1, (A, *replicas), ()), replica)


@dataclass
class Asked:
    """The state of a batch as replication and the request see it."""

    unconfirmed: list[Unconfirmed] = field(default_factory=list)
    answers: int = 0

    def split(self, batch: PendingBatch, parts: object) -> None:
        self.unconfirmed.remove(batch)
        assert isinstance(parts, list)
        self.unconfirmed += parts

    def answered(self, _: object) -> None:
        self.answers += 1


def write(*places: tuple[Ownership, bytes], timestamp: int = 5) -> tuple[PendingBatch, Asked]:
    """Apply a batch like `Commits.put_each`, without sending it."""
    asked = Asked()
    holders = places[0][0].held_by
    batch = PendingBatch("m", holders, math.inf, 9.0, asked.unconfirmed.remove, asked.split)
    for place, (ownership, key) in enumerate(places):
        entry = Entry(b"v%d" % place, timestamp + place, 1, math.inf)
        before = ownership.replica.entry("m", key)
        ownership.replica.apply("m", key, entry)
        batch.add(place, ownership, key, entry, before)
    asked.unconfirmed.append(batch)
    batch.watch(asked.answered)
    return batch, asked


def alone(ownership: Ownership, key: bytes, timestamp: int) -> PendingWrite:
    entry = Entry(b"alone", timestamp, 1, math.inf)
    before = ownership.replica.entry("m", key)
    ownership.replica.apply("m", key, entry)
    pending = PendingWrite(ownership, [("m", key, entry)], [before], None, 9.0, lambda _: None)
    ownership.pending[pending] = None
    return pending


def test_a_batch_is_answered_when_every_holder_confirmed() -> None:
    """Once, and nothing of it stays in any partition."""
    one, two = owning(1, B, C), owning(2, B, C)
    batch, asked = write((one, b"a"), (two, b"b"), (one, b"c"))

    batch.confirm(B)
    batch.confirm(B)

    assert (0, [batch], [batch]) == (asked.answers, list(one.pending), list(two.pending))

    batch.confirm(C)
    batch.confirm(C)

    assert (1, [], {}, {}) == (asked.answers, asked.unconfirmed, one.pending, two.pending)
    assert batch.is_over


def test_who_watches_a_batch_that_is_over_is_told_at_once() -> None:
    """A copy may be given up while the batch is being sent."""
    asked = Asked()
    batch = PendingBatch("m", (B,), math.inf, 9.0, lambda _: None, lambda batch, parts: None)
    batch.confirm(B)

    batch.watch(asked.answered)

    assert 1 == asked.answers


def test_a_stranger_confirms_no_batch() -> None:
    """Only those it was sent to hold it."""
    batch, asked = write((owning(1, B), b"a"))

    batch.confirm(C)

    assert 0 == asked.answers


def test_a_batch_that_is_taken_apart_is_answered_with_the_last_of_its_writes() -> None:
    """Each is confirmed by itself."""
    one = owning(1, B)
    batch, asked = write((one, b"a"), (one, b"b"))

    parts = batch.take_apart()
    parts[1].confirm(B)

    assert (0, [parts[0]], [parts[0]]) == (asked.answers, asked.unconfirmed, list(one.pending))

    parts[0].confirm(B)

    assert (1, [], {}) == (asked.answers, asked.unconfirmed, one.pending)
    assert batch.is_over


def test_a_confirmation_of_the_message_confirms_the_writes_of_a_batch_that_was_taken_apart() -> (
    None
):
    """The answer comes after another partition of it was lost, say."""
    one, two = owning(1, B), owning(2, B)
    batch, asked = write((one, b"a"), (two, b"b"))

    one.abandon(ERROR)
    batch.confirm(B)

    assert batch.parts is not None
    assert [ERROR, None] == [part.error for part in batch.parts]
    assert (1, {}, {}) == (asked.answers, one.pending, two.pending)


def test_parts_wait_only_for_those_who_did_not_confirm_the_batch() -> None:
    """A replica's confirmation of the batch counts for every part."""
    batch, _ = write((owning(1, B, C), b"a"), (owning(2, B, C), b"b"))
    batch.confirm(B)

    parts = batch.take_apart()

    assert [[C], [C]] == [list(part.waiting) for part in parts]


def test_parts_stand_in_the_place_of_their_batch() -> None:
    """Writes are taken back from the last one on."""
    one = owning(1, B)
    first = alone(one, b"k", 1)
    batch, _ = write((one, b"k"), (one, b"k"), timestamp=2)
    last = alone(one, b"k", 9)

    parts = batch.take_apart()

    assert [first, *parts, last] == list(one.pending)
    assert parts is batch.take_apart()


def test_unconfirmed_writes_of_a_batch_are_undone_in_the_partition_that_was_lost() -> None:
    """A key that was written twice gets back what it had before; other partitions are not touched."""
    one, two = owning(1, B), owning(2, B)
    old = Entry(b"old", 1, 1, math.inf)
    one.replica.apply("m", b"k", old)
    digest = one.replica.digest()
    _, asked = write((one, b"k"), (two, b"k"), (one, b"k"), (one, b"new"))

    one.abandon(ERROR)

    assert (old, None) == (one.replica.entry("m", b"k"), one.replica.entry("m", b"new"))
    assert digest == one.replica.digest()
    assert Entry(b"v1", 6, 1, math.inf) == two.replica.entry("m", b"k")
    assert (0, {}, 1) == (asked.answers, one.pending, len(two.pending))

    two.abandon(ERROR)

    assert (1, []) == (asked.answers, asked.unconfirmed)


def test_a_replica_that_a_newer_table_takes_out_is_waited_for_in_other_partitions() -> None:
    """Each partition has its own row."""
    one, two = owning(1, B, C), owning(2, B, C)
    batch, asked = write((one, b"a"), (two, b"b"))
    batch.confirm(C)

    one.update(Row(1, (A, C), ()))

    assert batch.parts is not None
    assert [True, False] == [part.is_over for part in batch.parts]
    assert (0, [B]) == (asked.answers, list(batch.parts[1].waiting))


async def test_who_asks_for_unconfirmed_writes_finds_those_of_batches() -> None:
    """The latest of each key."""
    one = owning(1, B)
    batch, _ = write((one, b"a"), (one, b"a"), (one, b"b"))

    found = one.unconfirmed("m")

    assert batch.parts is not None
    for part, done in zip(batch.parts, ([], [b"a"], [b"a", b"b"]), strict=True):
        part.confirm(B)
        assert done == [key for key, pending in found.items() if pending.is_over]


def test_holders_are_compared_as_they_are_now() -> None:
    """Writes go together by `held_by`: it follows every change of the holders."""
    one = owning(1, B)

    one.activate(C)
    with_joining = one.held_by
    one.deactivate(C)
    without = one.held_by
    one.update(Row(1, (A, C), ()))

    assert [(B, C), (B,), (C,)] == [with_joining, without, one.held_by]
    assert one.held_by == tuple(one.holders)


@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize("keys", ["aaa", "aab", "aba", "abb"])
@pytest.mark.parametrize("batched", ["", "0", "1", "2", "012"])
def test_a_rollback_ends_at_the_last_confirmed_write_of_each_key(
    keys: str, batched: str, *, is_evicted: bool
) -> None:
    """Any of three writes are confirmed, in any order. A retry must not repeat a write that stays."""
    for order in (one for count in range(4) for one in permutations(range(3), count)):
        ownership = owning(1, B)
        replica = ownership.replica
        writes: list[Unconfirmed] = []
        for place, key in enumerate(map(str.encode, keys)):
            if str(place) in batched:
                writes.append(batch := write((ownership, key), timestamp=10 + place)[0])
                batch.first = 10 + place
            else:
                writes.append(single := alone(ownership, key, 10 + place))
                single.operation = 10 + place
            replica.operations.recent[10 + place] = key
        for place in order:
            writes[place].confirm(B)
        if is_evicted:
            replica.drop(KeyVersion("m", b"a", *replica.version("m", b"a")))

        ownership.abandon(ERROR)

        last = {keys[place]: 10 + place for place in sorted(order)}
        staying = {10 + place for place, key in enumerate(keys) if 10 + place <= last.get(key, 0)}
        assert staying == set(replica.operations.recent), order
        if is_evicted:
            last.pop("a", None)
        assert last == {key.decode(): one.hlc for key, one in replica.entries("m").items()}, order


def test_a_write_that_stays_pending_retains_only_the_keys_of_later_writes() -> None:
    ownership = owning(1, B)
    earlier = alone(ownership, b"a", 1)

    for timestamp in range(2, 20, 2):
        later = alone(ownership, b"a", timestamp)
        earlier.confirm(B)
        alone(ownership, b"b", timestamp + 1).confirm(B)
        earlier = later

    assert 1 == len(ownership.confirmed_early)

    earlier.confirm(B)

    assert not ownership.confirmed_early


def test_a_confirmed_part_of_a_batch_protects_only_the_earlier_parts_of_its_key() -> None:
    ownership = owning(1, B)
    parts = write(*[(ownership, b"a")] * 3, timestamp=10)[0].take_apart()
    ownership.replica.operations.recent.update({part.operation: b"a" for part in parts})
    parts[1].confirm(B)

    ownership.abandon(ERROR)

    assert [1, 2] == list(ownership.replica.operations.recent)
    assert {b"a": 11} == {key: one.hlc for key, one in ownership.replica.entries("m").items()}


def test_a_pending_write_stays_between_two_that_were_confirmed_in_reverse_order() -> None:
    ownership = owning(1, B)
    alone(ownership, b"b", 1)
    first, second, third = (alone(ownership, b"a", timestamp) for timestamp in (2, 3, 4))
    second.operation = 7
    ownership.replica.operations.recent[7] = b"a"
    third.confirm(B)
    first.confirm(B)

    ownership.abandon(ERROR)

    assert [7] == list(ownership.replica.operations.recent)


def test_a_write_that_was_rolled_back_protects_no_imported_write() -> None:
    ownership = owning(1, B)
    alone(ownership, b"a", 1).is_imported = True
    alone(ownership, b"a", 2)
    ownership.roll_back()

    ownership.abandon(ERROR)

    assert ownership.replica.entry("m", b"a") is None


@pytest.mark.parametrize("is_pending", [False, True])
@pytest.mark.parametrize("use", ["changes", "reads"])
def test_an_acknowledged_transaction_protects_the_earlier_writes_of_all_its_keys(
    use: str, *, is_pending: bool
) -> None:
    """The transaction stays pending if a second backup has yet to confirm it."""
    ownership = owning(1, B, C)
    earlier = alone(ownership, b"b", 1)
    ownership.replica.operations.recent[7], earlier.operation = b"b", 7
    transaction = alone(ownership, b"a", 2)
    if use == "reads":
        transaction.read = [("m", b"b")]
    else:
        transaction.applied = [*transaction.applied, *earlier.applied]
    transaction.needed, transaction.waits_for_all = 1, False
    for backup in (B,) if is_pending else (B, C):
        transaction.confirm(backup)

    ownership.abandon(ERROR)

    assert [7] == list(ownership.replica.operations.recent)


def test_a_confirmed_batch_protects_the_earlier_writes_of_all_its_keys() -> None:
    ownership = owning(1, B)
    alone(ownership, b"b", 1).operation = 7
    ownership.replica.operations.recent[7] = b"b"
    write((ownership, b"a"), (ownership, b"b"))[0].confirm(B)

    ownership.abandon(ERROR)

    assert [7] == list(ownership.replica.operations.recent)


def test_only_a_later_confirmed_write_hides_an_overdue_one() -> None:
    ownership = owning(1, B)
    alone(ownership, b"c", 1)
    alone(ownership, b"a", 2).confirm(B)
    for key, timestamp in ((b"a", 3), (b"b", 4)):
        alone(ownership, key, timestamp).time_out(ERROR)
    alone(ownership, b"b", 5).confirm(B)

    assert [b"a"] == list(ownership.overdue("m"))
