"""The whole state machine: it responds to every input, and equal logs produce equal bytes."""

from __future__ import annotations

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.consistent.machine import ConsistentMachine
from cache.consistent.state.budget import encode_array
from cache.consistent.state.commands import (
    COST,
    NAME_BYTES_MAX,
    STATE_BYTES_MAX,
    AcquirePermits,
    AnyCommand,
    AppendRecords,
    AwaitGrant,
    Code,
    CommandFailure,
    CountDown,
    CounterAdd,
    CounterExchange,
    CounterGet,
    Destroy,
    GroupResult,
    LatchGet,
    LogRead,
    MapDelete,
    MapExchange,
    MapExchangeVersion,
    MapGet,
    MapPage,
    MapPutIfAbsent,
    MapSet,
    ReadHolders,
    ReleasePermits,
    RenewPermits,
    StructureKind,
    TakeIds,
    Withdraw,
    encode,
)
from cache.errors import StorageMismatchError
from tests.unit.consistent.scene import Scene

NAMES = (b"x", b"y")


def any_command(rng: Random) -> AnyCommand:
    """Return a sensible command, of any kind."""
    name = rng.choice(NAMES)
    kind = rng.choice((StructureKind.LOCK, StructureKind.SEMAPHORE, StructureKind.ELECTION))
    owner, small, value = rng.randrange(3), rng.randrange(4), bytes([rng.randrange(3)])
    lease = rng.choice((0.0, 0.0, 1.0))
    choices: tuple[AnyCommand, ...] = (
        MapSet(name, value, value),
        MapDelete(name, value),
        MapPutIfAbsent(name, value, b"p"),
        MapExchange(name, value, value, rng.choice((None, b"z"))),
        MapExchangeVersion(name, value, small, b"v"),
        CounterAdd(name, small),
        CounterExchange(name, small, 1),
        AcquirePermits(
            name, kind, owner, 1 + (kind is StructureKind.SEMAPHORE), 1, small > 0, lease, value
        ),
        AcquirePermits(name, kind, owner, 1 + (kind is StructureKind.SEMAPHORE)),
        ReleasePermits(name, kind, owner, small),
        Withdraw(name, kind, owner),
        RenewPermits(name, kind, owner, small),
        CountDown(name, 3, small),
        TakeIds(name, 1 + small),
        AppendRecords(name, [value] * (1 + small), 5, 100),
        Destroy(name, rng.choice(list(StructureKind))),
    )
    return rng.choice(choices)


def step(scene: Scene, rng: Random) -> None:
    """Tell a scene one thing, sometimes that a session is over."""
    scene.time += rng.choice((0.0, 0.1, 0.7))
    if rng.random() < 0.05:
        scene.end(rng.randrange(1, 4))
    else:
        scene.tell(any_command(rng), session=rng.randrange(4))


@pytest.mark.parametrize("seed", range(30))
def test_equal_logs_make_equal_bytes(seed: int) -> None:
    """On every replica, also on one that was restored in the middle."""
    rng, scene = Random(seed), Scene()
    for _ in range(150):
        step(scene, rng)
    restored = ConsistentMachine()
    restored.restore(scene.machine.snapshot())
    assert scene.machine.snapshot() == restored.snapshot()
    assert scene.machine.used_bytes == restored.used_bytes
    middle = len(scene.steps)

    for _ in range(150):
        step(scene, rng)
    for data, index, time, session in scene.steps[middle:]:
        if isinstance(data, bytes):
            restored.apply(data, index=index, time=time, session=session)
        else:
            restored.session_ended(data, index=index, time=time)

    assert scene.machine.snapshot() == scene.replay().snapshot() == restored.snapshot()
    assert scene.machine.used_bytes == restored.used_bytes


@pytest.mark.parametrize("seed", range(10))
def test_nothing_is_left_of_what_was_ended_and_destroyed(seed: int) -> None:
    """The count of used bytes returns to zero."""
    rng, scene = Random(seed), Scene()
    for _ in range(200):
        step(scene, rng)
    for session in range(1, 4):
        scene.end(session)
    for name in NAMES:
        for kind in (
            StructureKind.MAP,
            StructureKind.COUNTER,
            StructureKind.LATCH,
            StructureKind.IDS,
            StructureKind.LOG,
        ):
            scene.tell(Destroy(name, kind))

    empty = Scene()
    empty.time = scene.time
    empty.tick()
    assert 0 == scene.machine.used_bytes
    assert empty.machine.snapshot() == scene.machine.snapshot()


@given(st.binary(max_size=40))
def test_whatever_bytes_are_answered(data: bytes) -> None:
    """An entry is in the log of every replica: one that raised would end them all."""
    machine = ConsistentMachine()

    assert machine.apply(data, index=1, time=0.0, session=1)
    assert machine.query(data)
    machine.topic(data)


@given(st.randoms(use_true_random=False), st.data())
def test_damaged_commands_are_answered(rng: Random, data: st.DataObject) -> None:
    """Near misses get further into the machine than noise does."""
    scene = Scene()
    damaged = bytearray(encode(any_command(rng)))
    place = data.draw(st.integers(0, len(damaged) - 1))
    damaged[place] = data.draw(st.integers(0, 255))

    scene.tell_bytes(bytes(damaged), session=1)
    scene.tell_bytes(bytes(damaged) + b"\0", session=1)


@pytest.mark.parametrize(
    "data", [b"", b"\x93\x63\x61x\x00", encode(CounterAdd(b"x", 1)) + b"\0", b"\xc1"]
)
def test_what_is_no_command_is_refused_and_changes_nothing(data: bytes) -> None:
    """Also when a newer version knows it."""
    scene = Scene()
    before = scene.machine.snapshot()

    assert CommandFailure(Code.MALFORMED) == scene.tell_bytes(data)
    assert before == scene.machine.snapshot()


@pytest.mark.parametrize("name", [b"", b"n" * (NAME_BYTES_MAX + 1)])
def test_names_have_a_limit(name: bytes) -> None:
    """Empty is no name."""
    scene = Scene()

    assert CommandFailure(Code.NAME, NAME_BYTES_MAX) == scene.tell(CounterAdd(name, 1))
    assert GroupResult(True, 1) == scene.tell(CounterAdd(b"n" * NAME_BYTES_MAX, 1))


def test_a_full_state_refuses_and_takes_again_what_was_freed() -> None:
    """Each kind of structure counts what it keeps."""
    scene = Scene()
    scene.tell(MapSet(b"x", b"k", b"v" * 1000))
    scene.machine._budget.limit = scene.machine.used_bytes + COST  # room for nothing with a name
    full = CommandFailure(Code.FULL, scene.machine._budget.limit)
    commands = (
        MapSet(b"x", b"l", b"v"),
        CounterAdd(b"x", 1),
        AcquirePermits(b"x", StructureKind.LOCK, 1),
        CountDown(b"x", 3),
        TakeIds(b"x", 1),
        AppendRecords(b"x", [b"r"], 9, 9),
    )
    for command in commands:
        assert full == scene.tell(command, session=1)

    scene.tell(MapDelete(b"x", b"k"))
    for command in commands:
        assert not isinstance(scene.tell(command, session=1), CommandFailure)
    assert STATE_BYTES_MAX >= scene.machine.used_bytes > 0


def test_an_object_that_changed_is_named_once() -> None:
    """Held queries about it are asked again."""
    scene = Scene()
    topic = scene.machine.topic
    scene.tell(MapSet(b"x", b"k", b"v"))
    scene.tell(MapSet(b"x", b"k", b"w"))
    scene.tell(CounterAdd(b"x", 1))
    assert [
        topic(encode(MapGet(b"x", b"k"))),
        topic(encode(CounterGet(b"x"))),
    ] == scene.machine.take_changed()

    scene.tell(MapExchangeVersion(b"x", b"k", 99, b"no"))
    scene.tell(MapDelete(b"x", b"absent"))
    assert [] == scene.machine.take_changed()


@pytest.mark.parametrize("seed", range(10))
def test_a_held_query_changes_its_answer_only_when_its_object_was_named(seed: int) -> None:
    """A change that the machine does not report would never wake its waiters."""
    rng, scene = Random(seed), Scene()
    queries = [
        query
        for name in NAMES
        for query in (
            MapGet(name, b"\1"),
            MapGet(name, b"\2", 0),
            CounterGet(name),
            ReadHolders(name, StructureKind.LOCK),
            ReadHolders(name, StructureKind.SEMAPHORE),
            LatchGet(name),
            LogRead(name, 0, 10),
        )
    ]
    answers = [scene.ask(query) for query in queries]
    for _ in range(300):
        step(scene, rng)
        changed = scene.machine.take_changed()
        for place, query in enumerate(queries):
            answer = scene.ask(query)
            named = scene.machine.topic(encode(query)) in changed
            assert named or answer == answers[place]
            answers[place] = answer


def test_a_restored_machine_names_what_either_state_had() -> None:
    """Queries that wait for a removed object are evaluated again, too."""
    scene, other = Scene(), Scene()
    scene.tell(CounterAdd(b"x", 1))
    other.tell(AppendRecords(b"y", [b"r"], 9, 9))
    other.acquire(1)
    other.machine.take_changed()

    other.machine.restore(scene.machine.snapshot())

    topic = scene.machine.topic
    names = [
        topic(encode(query))
        for query in (ReadHolders(b"x", StructureKind.LOCK), LogRead(b"y", 0, 1), CounterGet(b"x"))
    ]
    names.insert(1, other.machine.topic(encode(AwaitGrant(b"x", StructureKind.LOCK, 1, 1))))
    assert names == other.machine.take_changed()


def test_pages_are_whole_and_in_order() -> None:
    """Each goes on after the last key of the one before."""
    scene = Scene()
    for number in range(25):
        scene.tell(MapSet(b"x", b"%02d" % (24 - number), b"v"))

    keys: list[bytes] = []
    more = True
    while more:
        page = scene.ask(MapPage(b"x", keys[-1] if keys else b"", 10))
        assert page is not None
        keys += [key for key, _, _ in page.entries]  # type: ignore[union-attr]  # a Page
        more = page.more  # type: ignore[union-attr]  # the same

    assert [b"%02d" % number for number in range(25)] == keys


@pytest.mark.parametrize("count", [0, 1, 15, 16, 499, 500, 501, 70_000])
def test_a_list_is_encoded_piece_by_piece_as_it_is_at_once(count: int) -> None:
    items = [(number, b"x") for number in range(count)]
    assert encode_array(iter(items), count) == msgspec.Raw(msgspec.msgpack.encode(items))


@pytest.mark.parametrize("more", [[], ["a new part"]])
def test_a_snapshot_of_another_format_is_rejected(more: list[str]) -> None:
    version, *parts = msgspec.msgpack.decode(ConsistentMachine().snapshot())

    with pytest.raises(StorageMismatchError, match="format"):
        ConsistentMachine().restore(msgspec.msgpack.encode([version + 1, *parts, *more]))
