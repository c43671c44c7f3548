"""Sending a batch of writes to a replica, and the effect of each response on each write."""

from __future__ import annotations

import asyncio
import itertools
import math
from types import SimpleNamespace
from typing import Any

import pytest

from cache.cluster.config import ClusterConfig
from cache.cluster.hlc import HybridClock
from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import Row
from cache.cluster.replication.entries import Entry, to_record
from cache.cluster.replication.handover import Handover
from cache.cluster.replication.messages import (
    STORED,
    OperationRecord,
    Replicate,
    ReplicateBundle,
    Replicated,
    ReplicatedEach,
    ReplicateEach,
)
from cache.cluster.replication.operations import Callers
from cache.cluster.replication.ownership import (
    BATCH_BYTES_MAX,
    BATCH_MAX,
    Ownership,
    PendingBatch,
    PendingWrite,
)
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.sending import LATE_SECONDS, Sender
from cache.cluster.replication.transit import DelayedTtls, RoundTrips
from cache.cluster.replication.window import Windows
from cache.cluster.transport.failures import exception_to_failure
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConnectionLostError,
    IndeterminateError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.metrics import Metrics

A, B, C = (MemberId(f"{name}#1") for name in "abc")
ADDRESS = Address("b:1")
EPOCH = 7
WAIT_MAX = 10.0


class Scene:
    """An owner with a `Sender`, and the holder B, whose answers are made by hand."""

    def __init__(self, *holders: MemberId, partitions: int = 3) -> None:
        self.now = 100.0
        self.flushed: list[Address] = []
        self.calls: list[tuple[Any, asyncio.Future[Reply]]] = []  # Any: a request
        self.address: Address | None = ADDRESS
        self.timeouts: list[float] = []
        self.link: object | None = "first"
        self.struck: list[MemberId] = []
        self.late, self.doubtful = DelayedTtls(), dict[int, None]()
        self.owned: dict[int, Ownership] = {}
        for partition in range(partitions):
            replica = PartitionReplica(tombstone_lifetime=60.0)
            row = Row(EPOCH, (A, *(holders or (B,))), ())
            self.owned[partition] = Ownership(partition, row, replica)
        clock = SimpleNamespace(monotonic=lambda: self.now, wall=lambda: 1e9)
        hlc = HybridClock()
        replication: Any = SimpleNamespace(  # Any: what a sender needs of one
            rpc=self,
            clock=clock,
            owned=self.owned,
            backlog={},
            delayed_ttls=self.late,
            round_trips=RoundTrips(),
            request_repair=self.doubtful.setdefault,
            is_stranded=lambda holder: False,
            callers=Callers(),
            screened=lambda replica, records, now: [
                (one.map, one.key, Entry(one.value, one.hlc, one.origin, math.inf))
                for one in records
            ],
            remember=lambda replica, operations: None,
            origin=1,
            hlc=hlc,
            next_timestamp=lambda: hlc.next_timestamp(1e9),
            address_of=lambda member: self.address,
            refresh_serving=lambda partition: None,
            partitions=SimpleNamespace(
                report_unreachable=lambda holder, partitions: self.struck.append(holder),
                set_releaser=lambda release: None,
            ),
            scope=SimpleNamespace(
                is_closed=False, spawn_if_open=lambda work, name: work and work.close()
            ),
        )
        replication.config = ClusterConfig.local()
        replication.windows = Windows(replication.config)
        self.sender = Sender(replication, Handover(replication), Metrics())

    def register(self, kind: type, handler: object) -> None:
        """Replace `RpcEndpoint.register`; no request arrives here."""

    def flush(self, to: Address) -> None:
        self.flushed.append(to)

    def open_link(self, to: Address) -> object | None:
        return self.link

    def call(
        self, to: Address, request: object, *, timeout: float, is_patient: bool
    ) -> asyncio.Future[Reply]:
        """Replace `RpcEndpoint.call`: record the request and return a future for its response."""
        answer: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.calls.append((request, answer))
        self.timeouts.append(timeout)
        return answer

    def write(self, *keys: bytes, expires_at: float = math.inf) -> PendingBatch:
        """Write keys, each into the next partition, as `put_each` does."""
        batch = PendingBatch(
            "m",
            self.owned[0].held_by,
            expires_at,
            self.now + 5.0,
            lambda pending: None,
            lambda batch, parts: None,
        )
        for place, key in enumerate(keys):
            ownership = self.owned[place % len(self.owned)]
            entry = Entry(b"v", 10 + place, 1, expires_at)
            ownership.replica.apply("m", key, entry)
            batch.add(place, ownership, key, entry, None)
        self.sender.send_batch(batch)
        return batch

    def remove(self, partition: int, key: bytes) -> PendingWrite:
        """Delete a key with a record, as `clear` does."""
        ownership, entry = self.owned[partition], Entry(None, 99, 1, math.inf)
        ownership.replica.apply("m", key, entry)
        records = [OperationRecord(partition + 1, "m", b"", b"1")]
        pending = PendingWrite(
            ownership, [("m", key, entry)], [None], None, self.now + 5.0, lambda _: None, records
        )
        ownership.pending[pending] = None
        self.sender.send_bundled(pending)
        return pending

    def sent_keys(self) -> list[list[bytes]]:
        """Return the keys of each message so far."""
        return [_keys_of(message) for message, _ in self.calls]

    async def wait_for_calls(self, count: int) -> None:
        """Wait until so many were made."""
        async with asyncio.timeout(WAIT_MAX):
            while len(self.calls) < count:
                await turn()

    async def answer(self, number: int, outcome: Reply | Exception) -> None:
        """Let the holder answer the `number`-th call."""
        answer = self.calls[number][1]
        if isinstance(outcome, Exception):
            answer.set_exception(outcome)
        else:
            answer.set_result(outcome)
        await turn()


def _keys_of(message: Replicate | ReplicateEach | ReplicateBundle) -> list[bytes]:
    if isinstance(message, ReplicateBundle):
        return [key for write in message.writes for key in _keys_of(write)]
    return message.keys if isinstance(message, ReplicateEach) else [e.key for e in message.entries]


async def turn() -> None:
    """Let what is due run."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


def over(batch: PendingBatch) -> list[bool]:
    """Return of which writes it is known what came of them."""
    assert batch.parts is not None
    return [part.is_over for part in batch.parts]


async def test_batches_of_one_tick_leave_as_one_message() -> None:
    """Columns side by side, in their order; a single time to live stands for all."""
    scene = Scene()
    first, second = scene.write(b"a", b"b"), scene.write(b"c")

    await turn()

    message, _ = scene.calls[0]
    assert isinstance(message, ReplicateEach)
    assert [b"a", b"b", b"c"] == message.keys
    assert ([0, 1, 0], [EPOCH] * 3) == (message.partitions, message.epochs)
    assert ([10, 11, 10], [NEVER]) == (message.hlcs, message.ttls)

    await scene.answer(0, ReplicatedEach([], []))

    assert (True, True, None) == (first.is_over, second.is_over, first.parts)


async def test_a_message_is_never_larger_than_the_limit() -> None:
    """Fairness: others wait for it."""
    scene = Scene()
    half = [b"%d" % number for number in range(BATCH_MAX // 2 + 1)]
    scene.write(*half)
    scene.write(*half)

    await turn()

    assert [len(half)] * 2 == [len(message.keys) for message, _ in scene.calls]


async def test_each_entry_has_its_own_time_left() -> None:
    """Where they differ."""
    scene = Scene()
    scene.write(b"a", expires_at=scene.now + 3.0)
    scene.write(b"b")

    await turn()

    assert [3.0, NEVER] == scene.calls[0][0].ttls


async def test_a_refused_write_is_not_confirmed_with_the_others() -> None:
    """Its partition has another owner: it is taken back; the others stand."""
    scene = Scene()
    batch = scene.write(b"a", b"b", b"c")
    await turn()
    refused = exception_to_failure(NotOwnerError("over"))

    await scene.answer(0, ReplicatedEach([(1, refused)], []))

    assert batch.parts is not None
    assert [None, IndeterminateError, None] == [
        part.error and type(part.error) for part in batch.parts
    ]
    assert (batch.is_over, EPOCH + 1) == (True, scene.owned[1].fence)
    assert scene.owned[1].replica.entry("m", b"b") is None
    assert scene.owned[0].replica.entry("m", b"a") is not None


async def test_a_write_that_a_copy_has_later_is_made_later_still() -> None:
    """It waits for that; the others are done."""
    scene = Scene()
    batch = scene.write(b"a", b"b", b"c")
    await turn()
    held = to_record("m", b"b", Entry(b"other", 2**40, 2, math.inf), scene.now)

    await scene.answer(0, ReplicatedEach([], [(1, Replicated([held], []))]))

    assert [True, False, True] == over(batch)
    message, _ = scene.calls[1]
    assert isinstance(message, Replicate)
    assert [(b"b", b"v")] == [(record.key, record.value) for record in message.entries]
    assert message.entries[0].hlc > 2**40

    await scene.answer(1, Replicated([], []))

    assert batch.is_over


async def test_writes_whose_message_was_lost_are_sent_again_one_by_one() -> None:
    """Until the holder has them, or is struck."""
    scene = Scene()
    batch = scene.write(b"a", b"b")
    await turn()

    await scene.answer(0, ConnectionLostError("lost"))
    assert [False, False] == over(batch)
    await scene.wait_for_calls(3)

    assert [[b"a"], [b"b"]] == [
        [record.key for record in message.entries] for message, _ in scene.calls[1:]
    ]


@pytest.mark.parametrize(
    ("error", "struck", "calls", "doubtful"),
    [
        (ConnectionLostError("lost"), [B], 2, []),
        (UnavailableError("nobody there"), [B], 2, []),
        (OperationTimeoutError("silent"), [B], 2, []),
        (ClosedError("it closes"), [B], 2, []),
        (OverloadedError("too much to do"), [], 2, []),
        (RemoteProtocolError("refused"), [], 1, [0]),
        (CodecError("over the limit of a frame"), [], 1, [0]),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
async def test_a_holder_is_struck_for_its_own_failures_only(
    error: CacheError, struck: list[MemberId], calls: int, doubtful: list[int]
) -> None:
    """Else a sender that does something wrong would leave its partitions without copies, in silence."""
    scene = Scene()
    batch = scene.write(b"a")
    await turn()

    await scene.answer(0, error)
    await scene.wait_for_calls(calls)

    assert (struck, doubtful) == (scene.struck, list(scene.doubtful))
    assert batch.is_over == (calls == 1)
    assert batch.is_over != bool(scene.owned[0].pending)


async def test_writes_past_their_deadline_are_still_resent() -> None:
    """Their caller may have a longer timeout, so the backup needs their records."""
    scene = Scene()
    batch = scene.write(b"a", b"b")
    await turn()
    scene.now = batch.deadline

    await scene.answer(0, UnavailableError("silent"))

    await scene.wait_for_calls(3)
    assert [False, False] == over(batch)


async def test_the_backlog_of_a_stranded_holder_is_discarded_when_no_write_needs_it() -> None:
    scene = Scene()
    replication: Any = scene.sender._replication  # Any: the stand-in of `Scene`
    replication.is_stranded = lambda holder: True
    scene.write(b"a")
    await turn()
    await scene.answer(0, UnavailableError("silent"))
    assert B in replication.backlog

    scene.owned[0].release(B)

    async with asyncio.timeout(WAIT_MAX):
        while replication.backlog:
            await turn()


async def test_a_write_past_its_deadline_loses_to_a_later_version() -> None:
    """It may have waited throughout a split, in which the other side wrote the key."""
    scene = Scene()
    batch = scene.write(b"a")
    await turn()
    batch.take_apart()[0].time_out(IndeterminateError("late"))
    held = to_record("m", b"a", Entry(b"other", 2**40, 2, math.inf), scene.now)

    await scene.answer(0, ReplicatedEach([], [(0, Replicated([held], []))]))

    assert [held] == scene.calls[1][0].entries


async def test_writes_that_were_long_on_the_way_are_sent_again_if_they_end() -> None:
    """The replica counted their times to live from the late arrival."""
    scene = Scene()
    ends, stays = scene.write(b"a", expires_at=scene.now + 3.0), scene.write(b"b")
    await turn()
    scene.now += LATE_SECONDS + 0.1

    await scene.answer(0, ReplicatedEach([], []))

    assert (False, True) == (ends.is_over, stays.is_over)
    assert [b"a"] == [record.key for record in scene.calls[1][0].entries]
    assert scene.calls[1][0].entries[0].ttl < 3.0


async def test_a_partition_that_is_lost_before_its_message_leaves_is_not_sent() -> None:
    """Its write has failed; those of other partitions go on."""
    scene = Scene()
    batch = scene.write(b"a", b"b", b"c")
    lost = scene.owned.pop(1)
    lost.abandon(IndeterminateError("moved"))

    await turn()

    assert [b"a", b"c"] == scene.calls[0][0].keys

    await scene.answer(0, ReplicatedEach([], []))

    assert batch.is_over


async def test_a_partition_that_is_lost_while_its_message_is_under_way_is_not_confirmed() -> None:
    """The replica's confirmation arrives too late for that partition."""
    scene = Scene()
    batch = scene.write(b"a", b"b", b"c")
    await turn()
    scene.owned.pop(1).abandon(IndeterminateError("moved"))

    await scene.answer(0, ReplicatedEach([], []))

    assert batch.parts is not None
    assert [True, False, True] == [part.error is None for part in batch.parts]
    assert batch.is_over


async def test_a_holder_without_an_address_is_missed_by_each_write() -> None:
    """It may be struck by a table that is on its way."""
    scene = Scene()
    batch = scene.write(b"a", b"b")
    scene.address = None

    await turn()

    assert [False, False] == over(batch)
    assert not scene.calls


async def test_one_of_two_holders_that_refuses_does_not_take_back_what_the_other_confirmed() -> (
    None
):
    """A batch that one holder has is waited for by what the other one says of each."""
    scene = Scene(B, C)
    batch = scene.write(b"a", b"b")
    await turn()
    held = to_record("m", b"b", Entry(b"other", 2**40, 2, math.inf), scene.now)

    await scene.answer(0, ReplicatedEach([], []))
    await scene.answer(1, ReplicatedEach([], [(1, Replicated([held], []))]))

    assert [True, False] == over(batch)
    assert isinstance(scene.calls[2][0], Replicate)


async def test_a_write_with_a_later_stamp_is_sent_to_every_holder() -> None:
    """Also to those that confirmed the earlier one: some former copy may have a version between the two."""
    scene = Scene(B, C)
    batch = scene.write(b"a")
    await turn()
    held = to_record("m", b"a", Entry(b"other", 2**40, 2, math.inf), scene.now)
    await scene.answer(0, ReplicatedEach([], []))

    await scene.answer(1, ReplicatedEach([], [(0, Replicated([held], []))]))

    timestamps = [request.entries[0].hlc for request, _ in scene.calls[2:]]
    assert 2 == len(timestamps)
    assert min(timestamps) > 2**40
    assert not batch.is_over


async def test_a_write_alone_goes_after_those_that_were_gathered_before_it() -> None:
    """A replica receives writes in order."""
    scene = Scene()
    scene.write(b"a", b"b")
    entry = Entry(None, 99, 1, 60.0)
    ownership = scene.owned[0]
    ownership.replica.apply("m", b"a", entry)
    pending = PendingWrite(
        ownership, [("m", b"a", entry)], [None], None, scene.now + 5.0, lambda _: None
    )

    scene.sender.send(pending, is_plain=False)

    assert [ReplicateEach, Replicate] == [type(message) for message, _ in scene.calls]


async def test_a_batch_is_written_in_the_iteration_that_completes_it() -> None:
    """The link would otherwise hold it for another iteration."""
    scene = Scene()

    scene.write(b"a", b"b")
    await scene.wait_for_calls(1)

    assert [ADDRESS] == scene.flushed


async def test_the_removals_of_many_partitions_leave_as_one_message_with_their_records() -> None:
    scene = Scene()
    writes = [scene.remove(partition, b"k") for partition in range(3)]
    await turn()

    await scene.answer(0, ReplicatedEach([], []))

    ((message, _),) = scene.calls
    assert [[1], [2], [3]] == [[one.id for one in write.operations] for write in message.writes]
    assert all(write.is_over for write in writes)


async def test_a_rejected_write_of_a_bundle_is_resent_alone() -> None:
    scene = Scene()
    writes = [scene.remove(0, b"a"), scene.remove(1, b"b")]
    await turn()

    await scene.answer(0, ReplicatedEach([(1, exception_to_failure(OverloadedError("")))], []))
    await scene.wait_for_calls(2)

    assert [True, False] == [write.is_over for write in writes]
    assert [[b"a", b"b"], [b"b"]] == scene.sent_keys()


@pytest.mark.parametrize("kinds", list(itertools.product("wr", repeat=4)), ids="".join)
async def test_batches_and_bundles_keep_the_order_of_their_writes(kinds: tuple[str, ...]) -> None:
    scene = Scene()
    keys = [b"%d" % place for place in range(len(kinds))]

    for kind, key in zip(kinds, keys, strict=True):
        _ = scene.write(key) if kind == "w" else scene.remove(0, key)
    await turn()

    assert keys == list(itertools.chain(*scene.sent_keys()))
    assert len(list(itertools.groupby(kinds))) == len(scene.calls)


async def test_a_bundle_is_no_larger_than_a_batch() -> None:
    scene = Scene()
    third, whole = bytes(BATCH_BYTES_MAX // 3), bytes(BATCH_BYTES_MAX)

    for key in (third, third, third, whole):
        scene.remove(0, key)
    await turn()

    assert [2, 1, 1] == list(map(len, scene.sent_keys()))
    assert isinstance(scene.calls[2][0], Replicate)


@pytest.mark.parametrize("kind", ["batch", "bundle"])
async def test_a_gathered_write_does_not_pass_the_backlog(kind: str) -> None:
    """The backlog's timer may fire in the loop iteration in which the write was gathered."""
    scene = Scene()
    scene.write(b"a")
    await turn()
    await scene.answer(0, ConnectionLostError("lost"))

    _ = scene.write(b"b") if kind == "batch" else scene.remove(0, b"b")
    scene.sender._send_backlog(B)

    assert [[b"a"], [b"a"], [b"b"]] == scene.sent_keys()


async def test_a_write_that_is_no_longer_pending_is_not_resent_without_end() -> None:
    """A late response revives it, but no table would release it from a dead holder."""
    scene = Scene()
    pending = scene.remove(0, b"a")
    await turn()
    scene.owned[0].abandon(IndeterminateError("rolled back"))
    held = to_record("m", b"a", Entry(b"other", 2**40, 2, math.inf), scene.now)
    await scene.answer(0, ReplicatedEach([], [(0, Replicated([held], []))]))

    await scene.answer(1, ConnectionLostError("lost"))

    assert ({}, [0]) == (pending.waiting, list(scene.doubtful))


async def test_writes_are_resent_in_their_order_although_the_later_one_failed_first() -> None:
    scene = Scene()
    for key in (b"a", b"b"):
        scene.write(key)
        await turn()
        scene.now += 0.01

    scene.calls[1][1].set_exception(OperationTimeoutError("late"))
    await scene.answer(0, ConnectionLostError("lost"))
    await scene.wait_for_calls(4)

    assert [[b"a"], [b"b"]] == scene.sent_keys()[2:]


@pytest.mark.parametrize(
    ("first_link", "second_link"),
    [(None, None), (None, "new"), ("old", None), ("old", "new")],
    ids=["connecting", "opened", "ended", "replaced"],
)
async def test_a_write_follows_another_only_on_the_same_open_link(
    first_link: str | None, second_link: str | None
) -> None:
    """On any other link, the second write could arrive although the first one does not."""
    scene = Scene()
    scene.link = first_link
    scene.write(b"a")
    await turn()
    scene.link = second_link
    scene.write(b"b")
    await turn()

    scene.link = "new"
    await scene.answer(0, UnavailableError("not connected in time"))
    await scene.wait_for_calls(3)

    assert [[b"a"], [b"a"], [b"b"]] == scene.sent_keys()


async def test_confirmed_merges_extend_no_later_timeout() -> None:
    scene = Scene()
    ownership, change = scene.owned[0], ("m", b"a", Entry(bytes(10_000), 10, 1, math.inf))

    for number in range(3):
        merge = PendingWrite(ownership, [change], [None], None, 105.0, lambda _: None, merging=True)
        ownership.pending[merge] = None
        scene.sender.send(merge, is_plain=False)
        await scene.answer(number, STORED)

    assert [scene.timeouts[0]] * 3 == scene.timeouts
