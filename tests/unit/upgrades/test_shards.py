"""The commands by which 039c8336 stored jobs in a Raft group are replayed with their owners' rules."""

import msgspec

from cache.consistent.machine import ConsistentMachine
from cache.consistent.state.commands import Destroy, StructureKind

encode = msgspec.msgpack.encode


def machine_with_an_owner():
    machine = ConsistentMachine()
    replay(machine, [17, b"app", "a", b""], [19, b"app", [[7, 0, 5, "a"]]])
    return machine


def replay(machine, *commands):
    for command in commands:
        machine.apply(encode(command), index=1, time=0.0, session=1)


def write(number, token, changes):
    return [20, b"app", "a", number, 0, encode([[7, token, changes]]), True]


def records(machine):
    return machine.old_jobs.state[b"app"].records


def test_only_the_writes_of_the_owner_with_its_token_count():
    machine = machine_with_an_owner()

    replay(machine, write(1, 5, {b"kept": b"1", b"gone": b"1"}), write(3, 5, {b"gone": None}))
    replay(machine, write(2, 5, {b"late": b""}), write(4, 4, {b"fenced": b""}))
    machine.session_ended(1, index=2, time=0.0)
    replay(machine, write(5, 5, {b"ended": b""}))

    assert {7: {b"kept": b"1"}} == records(machine)


def test_a_write_in_parts_counts_with_its_last_one_even_across_a_snapshot():
    machine, restored = machine_with_an_owner(), ConsistentMachine()
    data = encode([[7, 5, {b"key": b"value"}]])

    replay(machine, [20, b"app", "a", 1, 0, data[:4], False])
    restored.restore(machine.snapshot())
    replay(restored, [20, b"app", "a", 1, 1, data[4:], True])

    assert ({}, {7: {b"key": b"value"}}) == (records(machine), records(restored))


def test_dropped_jobs_leave_nothing_in_a_snapshot():
    machine = machine_with_an_owner()

    replay(machine, write(1, 5, {b"key": b"value"}), Destroy(b"app", StructureKind.SHARDS))

    assert ConsistentMachine().snapshot() == machine.snapshot()
