"""The replicated state of durable work."""

from __future__ import annotations

import itertools
import tracemalloc
from random import Random

import msgspec
import pytest

from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.state import shards
from cache.cluster.consistent.state.commands import (
    COST,
    AnyResponse,
    ClaimShards,
    Code,
    CommandFailure,
    CommandResult,
    EvictOwner,
    FencedShards,
    JoinOwners,
    ReadOwners,
    ReadShards,
    ShardOwners,
    ShardPage,
    WriteShards,
)
from tests.unit.cluster.consistent.scene import Scene

APP = b"shop"
DONE, LATE = CommandResult(True), CommandFailure(Code.WITHDRAWN)


class Work(Scene):
    """Member "a" in session 1 has shards 0 and 1 with token 10. Member "b" in session 2 has none."""

    def __init__(self) -> None:
        super().__init__()
        self._numbers = itertools.count(100)
        self.tell(JoinOwners(APP, "a", b""), session=1)
        self.tell(JoinOwners(APP, "b", b""), session=2)
        self.tell(ClaimShards(APP, [(0, 0, 10, "a"), (1, 0, 10, "a")]))

    def write(self, member: str, *writes: object, number: int = 0) -> AnyResponse:
        data = msgspec.msgpack.encode(writes)
        return self.tell(WriteShards(APP, member, number or next(self._numbers), 0, data, True))

    def owners(self) -> ShardOwners:
        answer = self.ask(ReadOwners(APP))
        assert isinstance(answer, ShardOwners)
        return answer

    def page(self, wanted: list[int], before: int = 0) -> ShardPage:
        answer = self.ask(ReadShards(APP, wanted, before))
        assert isinstance(answer, ShardPage)
        return answer

    def records(self) -> dict[bytes, bytes]:
        return self.page([0]).shards[0][2]


def test_the_first_of_two_claims_wins() -> None:
    work = Work()

    answers = [work.tell(ClaimShards(APP, [(0, 10, *grant)])) for grant in ((11, "b"), (12, "a"))]

    assert [DONE, CommandResult(False)] == answers
    assert {0: (11, "b"), 1: (10, "a")} == work.owners().grants


@pytest.mark.parametrize("grant", [(10, "b"), (9, "b"), (2**63, "b"), (11, "stranger")])
def test_a_claim_needs_a_higher_token_and_a_member(grant: tuple[int, str]) -> None:
    assert CommandResult(False) == Work().tell(ClaimShards(APP, [(0, 10, *grant)]))


def test_a_large_record_has_a_page_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame may have just enough room for the largest record."""
    monkeypatch.setattr(shards, "BATCH_BYTES_MAX", 3 * COST)
    work, large = Work(), bytes(4 * COST)
    work.write("a", (0, 10, {b"large": large, b"small": b""}))

    assert ShardPage([(0, 10, {b"small": b""})], 1) == work.page([0])
    assert ShardPage([(0, 10, {b"large": large})], 0) == work.page([0], 1)


def test_one_outdated_token_voids_a_write() -> None:
    work = Work()
    work.tell(ClaimShards(APP, [(1, 10, 11, "a")]))

    assert FencedShards([1]) == work.write("a", (0, 10, {b"k": b"v"}), (1, 10, {}))
    assert FencedShards([0]) == work.write("b", (0, 10, {b"k": b"v"}))
    assert {} == work.records()


@pytest.mark.parametrize("how", ["evicted", "session"])
def test_the_end_of_a_member_voids_its_tokens_even_if_it_returns(how: str) -> None:
    work = Work()
    version = work.owners().version
    assert work.ask(ReadOwners(APP, version)) is None

    work.end(1) if how == "session" else work.tell(EvictOwner(APP, "a"))

    expected = ShardOwners(work.index, {"b": (2, b"")}, {0: (11, ""), 1: (11, "")}, 0)
    assert expected == work.ask(ReadOwners(APP, version))
    assert CommandResult(False) == work.write("a", (0, 10, {}))
    work.tell(JoinOwners(APP, "a", b""), session=3)
    assert FencedShards([0]) == work.write("a", (0, 10, {}))


def test_a_member_that_moved_to_a_new_session_outlives_the_old_one() -> None:
    work = Work()
    work.tell(JoinOwners(APP, "a", b"new"), session=3)

    work.end(1)

    assert DONE == work.write("a", (0, 10, {}))


def test_a_late_write_cannot_overwrite_a_later_one() -> None:
    work = Work()

    answers = [work.write("a", (0, 10, {b"k": bytes([n])}), number=n) for n in (2, 1, 2)]

    assert ([DONE, LATE, LATE], {b"k": b"\2"}) == (answers, work.records())


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_a_write_in_parts_takes_effect_whole_or_not_at_all(order: tuple[int, ...]) -> None:
    work, data = Work(), msgspec.msgpack.encode([(0, 10, {b"k": b"value"})])
    parts = [data[:4], data[4:8], data[8:]]

    for part in order:
        assert {} == work.records()
        work.tell(WriteShards(APP, "a", 1, part, parts[part], part == 2))
        work.machine.restore(work.machine.snapshot())

    assert ({b"k": b"value"} if order == (0, 1, 2) else {}) == work.records()


@pytest.mark.parametrize(
    "data", [b"", b"\x91\x01", b"\x91" * 5000, b"\x91\x93\x00\x0a\x81\xa1\xff\xc0"]
)
def test_a_malformed_write_is_rejected(data: bytes) -> None:
    assert CommandFailure(Code.MALFORMED) == Work().tell(WriteShards(APP, "a", 1, 0, data, True))


def test_the_size_follows_the_records() -> None:
    work = Work()

    work.write("a", (0, 10, {b"a": b"12", b"b": b"1"}))
    work.write("a", (0, 10, {b"a": b"1234", b"b": None, b"c": None}))

    assert COST + 5 == work.owners().size_bytes


@pytest.mark.parametrize("seed", range(20))
def test_pages_miss_no_record_that_stays_while_others_change(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "BATCH_BYTES_MAX", 3 * COST)
    work, rng = Work(), Random(seed)
    staying = {(shard, bytes([key])) for shard in (0, 1) for key in range(rng.randrange(20))}
    for shard, key in sorted(staying):
        work.write("a", (shard, 10, {key: b""}))

    found, left, before = set(), [0, 5, 1], 0
    while left:
        page = work.page(left, before)
        found |= {(shard, key) for shard, _, records in page.shards for key in records}
        left, before = left[len(page.shards) - bool(page.left) :], page.left
        for _ in range(3):
            shard, key, value = (
                rng.randrange(2),
                bytes([rng.randrange(25)]),
                rng.choice((b"", None)),
            )
            work.write("a", (shard, 10, {key: value}))
            staying -= {(shard, key)} if value is None else set()

    assert staying <= found


def test_a_restored_replica_stays_equal_to_the_original() -> None:
    work, restored = Work(), Work()
    work.write("a", (0, 10, {b"z": b"1", b"a": b"2", b"m": b"3"}))
    restored.machine = ConsistentMachine()
    restored.machine.restore(work.machine.snapshot())

    for one in (work, restored):
        one.write("a", (0, 10, {b"a": None, b"b": b"4", b"z": b"5"}), number=200)

    assert work.machine.snapshot() == restored.machine.snapshot() == work.replay().snapshot()


@pytest.mark.parametrize("seed", range(20))
def test_a_snapshot_in_pieces_ignores_later_commands_and_does_not_disturb_them(seed: int) -> None:
    """The twin takes its snapshots in one piece. Some snapshots are abandoned half-way."""
    work, twin, rng = Work(), Work(), Random(seed)

    def change() -> None:
        values = (None, b"", rng.randbytes(3))
        changes = {bytes([rng.randrange(24)]): rng.choice(values) for _ in range(6)}
        shard, name, offer = rng.randrange(2), rng.choice((APP, b"other")), rng.randbytes(1)
        for one in (work, twin):
            one.write("a", (shard, 10, changes))
            one.tell(JoinOwners(name, "b", offer), session=2)
        assert list(twin.records().items()) == list(work.records().items())
        assert twin.machine.snapshot() == work.machine.snapshot()

    for limit in (None, 2, None, None, 5, 0, None, None):
        expected, data = twin.machine.snapshot(), b""
        size_bytes_max, pieces = work.machine.freeze(8)
        change()
        for piece in itertools.islice(pieces, limit):
            data += piece
            change()
        assert limit is not None or expected == data
        assert len(expected) <= size_bytes_max


@pytest.mark.parametrize(("count", "value_bytes"), [(100, 100), (10_000, 100), (100, 3000)])
def test_a_step_of_a_snapshot_encodes_a_bounded_number_of_records(
    count: int, value_bytes: int
) -> None:
    """All records are in one shard. Each is encoded only when its piece is requested."""
    work = Work()
    work.write("a", (0, 10, {b"key%d" % n: bytes(value_bytes) for n in range(count)}))

    tracemalloc.start()
    counts = [piece.count(b"key") for piece in work.machine.freeze(4096)[1]]
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert count == sum(counts)
    assert max(counts) <= 4096 // value_bytes + 1
    assert peak_bytes < 100_000
