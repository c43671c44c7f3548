"""Locks, semaphores and elections: holders, the order of waiters, and fencing tokens."""

from __future__ import annotations

import pytest

from cache.consistent.machine import ConsistentMachine
from cache.consistent.state.commands import (
    PERMITS_MAX,
    VALUE_BYTES_MAX,
    WAITERS_MAX,
    WITHDRAWN_MAX,
    AcquirePermits,
    AwaitGrant,
    Code,
    CommandFailure,
    Ended,
    GroupResult,
    PermitHolders,
    PermitsGranted,
    Queued,
    ReadHolders,
    ReleasePermits,
    RenewPermits,
    StructureKind,
    Withdraw,
    encode,
)
from cache.values.durations import LEASE_MAX
from tests.unit.consistent.scene import LOCK, Scene

SEMAPHORE = StructureKind.SEMAPHORE
ELECTION = StructureKind.ELECTION


def permits(owner: int, count: int, *, capacity: int = 3, wait: bool = True) -> AcquirePermits:
    """Return a claim of some permits of the semaphore `x`."""
    return AcquirePermits(b"x", SEMAPHORE, owner, capacity, count, wait)


def test_the_longest_waiting_is_next() -> None:
    """By the order of the log, whatever the session."""
    scene = Scene()
    assert PermitsGranted(1, 7) == scene.acquire(7)
    assert Queued(9, 0) == scene.acquire(9)
    assert Queued(8, 1) == scene.acquire(8)
    assert scene.ask(AwaitGrant(b"x", LOCK, 9, 1)) is None

    assert GroupResult(True) == scene.tell(ReleasePermits(b"x", LOCK, 1, 1), session=7)
    assert (4, 0) == (scene.granted(9), scene.granted(8))
    assert Ended() == scene.ask(AwaitGrant(b"x", LOCK, 7, 1))


def test_a_restored_queue_has_the_same_order() -> None:
    """A replica that got a snapshot grants to whom the others grant."""
    scene = Scene()
    for session in (5, 9, 8, 7):
        scene.acquire(session)
    restored = ConsistentMachine()
    restored.restore(scene.machine.snapshot())
    scene.machine = restored
    scene.end(5)

    assert (5, 0, 0) == (scene.granted(9), scene.granted(8), scene.granted(7))


def test_only_the_holder_with_its_token_gives_it_back() -> None:
    """Not another session, another owner, or a token of an earlier hold."""
    scene = Scene()
    scene.acquire(7)
    for session, owner, token in ((8, 1, 1), (7, 2, 1), (7, 1, 2), (0, 1, 1)):
        assert GroupResult(False) == scene.tell(
            ReleasePermits(b"x", LOCK, owner, token), session=session
        )
        assert GroupResult(False) == scene.tell(
            RenewPermits(b"x", LOCK, owner, token), session=session
        )

    assert 1 == scene.granted(7)


def test_tokens_rise_after_the_object_was_forgotten() -> None:
    """Nothing is kept of a free lock, and still no token comes twice."""
    scene = Scene()
    tokens = []
    for _ in range(3):
        answer = scene.acquire(7)
        assert isinstance(answer, PermitsGranted)
        tokens.append(answer.token)
        scene.tell(ReleasePermits(b"x", LOCK, 1, answer.token), session=7)
        assert 0 == scene.machine.used_bytes

    assert [1, 3, 5] == tokens


def test_a_session_that_ended_holds_and_awaits_nothing() -> None:
    """The same log entry grants it to the next waiter, skipping waiters of the ended session."""
    scene = Scene()
    scene.acquire(7, 1)
    scene.acquire(7, 2)
    scene.acquire(8, 1)
    scene.acquire(7, 1, kind=ELECTION)
    scene.acquire(9, 1, kind=ELECTION)
    scene.tell(permits(1, 3), session=7)
    scene.tell(permits(1, 2), session=9)

    scene.end(7)

    assert (8, 8, 8) == (
        scene.granted(8),
        scene.granted(9, kind=ELECTION),
        scene.granted(9, kind=SEMAPHORE),
    )
    assert PermitHolders(8, 8, b"", 1, 0) == scene.ask(ReadHolders(b"x", LOCK))


def test_who_does_not_want_to_wait_is_told() -> None:
    """And has no place in the queue."""
    scene = Scene()
    scene.acquire(7)

    assert CommandFailure(Code.HELD) == scene.tell(
        AcquirePermits(b"x", LOCK, 1, wait=False), session=8
    )
    assert Ended() == scene.ask(AwaitGrant(b"x", LOCK, 8, 1))
    assert CommandFailure(Code.CLAIMED) == scene.acquire(7)


def test_without_a_session_nothing_is_held() -> None:
    """There would be nobody whose end gives it back."""
    scene = Scene()

    assert CommandFailure(Code.NO_SESSION) == scene.acquire(0)
    assert CommandFailure(Code.NO_SESSION) == scene.tell(Withdraw(b"x", LOCK, 1))


# -- withdrawals ---------------------------------------------------------------------------------


def test_a_withdrawal_ends_a_claim_that_waits_or_holds() -> None:
    """Its caller does not know which of the two it is."""
    scene = Scene()
    scene.acquire(7)
    scene.acquire(8)
    scene.acquire(9)
    assert GroupResult(True) == scene.tell(Withdraw(b"x", LOCK, 1), session=8)
    assert GroupResult(True) == scene.tell(Withdraw(b"x", LOCK, 1), session=7)

    assert (0, 5) == (scene.granted(8), scene.granted(9))


def test_a_claim_that_comes_after_its_withdrawal_is_refused_once() -> None:
    """Messages overtake each other: nobody would give back what it is granted."""
    scene = Scene()
    assert GroupResult(False) == scene.tell(Withdraw(b"x", LOCK, 1), session=7)

    assert CommandFailure(Code.WITHDRAWN) == scene.acquire(7)
    assert PermitsGranted(3, 7) == scene.acquire(7)


def test_withdrawals_of_one_session_are_bounded() -> None:
    """The oldest are forgotten; all of them with the session."""
    scene = Scene()
    for owner in range(WITHDRAWN_MAX + 1):
        scene.tell(Withdraw(b"x", LOCK, owner), session=7)
    assert CommandFailure(Code.WITHDRAWN) == scene.acquire(7, 1)
    assert isinstance(scene.acquire(7, 0), PermitsGranted)

    scene.end(7)
    assert isinstance(scene.acquire(7, 2), PermitsGranted)


def test_who_waits_behind_a_large_claim_goes_when_that_is_withdrawn() -> None:
    """Order first; but nobody waits for one that is gone."""
    scene = Scene()
    scene.tell(permits(1, 2), session=7)
    scene.tell(permits(1, 2), session=8)
    scene.tell(permits(1, 1), session=9)
    assert 0 == scene.granted(9, kind=SEMAPHORE)

    scene.tell(Withdraw(b"x", SEMAPHORE, 1), session=8)
    assert 4 == scene.granted(9, kind=SEMAPHORE)


# -- semaphores ----------------------------------------------------------------------------------


def test_permits_are_granted_in_order() -> None:
    """A later claim does not overtake one that needs more, though there is enough for it."""
    scene = Scene()
    assert PermitsGranted(1, 7) == scene.tell(permits(1, 2), session=7)
    assert Queued(8, 0) == scene.tell(permits(1, 2), session=8)
    assert Queued(9, 1) == scene.tell(permits(1, 1), session=9)
    assert CommandFailure(Code.HELD) == scene.tell(permits(2, 1, wait=False), session=7)

    scene.tell(ReleasePermits(b"x", SEMAPHORE, 1, 1), session=7)
    assert (5, 5) == (scene.granted(8, kind=SEMAPHORE), scene.granted(9, kind=SEMAPHORE))
    assert PermitHolders(5, 9, b"", 3, 0) == scene.ask(ReadHolders(b"x", SEMAPHORE))


def test_a_semaphore_in_use_keeps_its_number_of_permits() -> None:
    """One that nobody uses can have another."""
    scene = Scene()
    scene.tell(permits(1, 1), session=7)
    assert CommandFailure(Code.MISMATCH, 3) == scene.tell(permits(1, 1, capacity=4), session=8)

    scene.end(7)
    assert PermitsGranted(4, 8) == scene.tell(permits(1, 4, capacity=4), session=8)


# -- leases --------------------------------------------------------------------------------------


def test_a_lease_ends_by_the_clock_of_the_group() -> None:
    """The next one's begins when it is granted."""
    scene = Scene()
    scene.tell(AcquirePermits(b"x", LOCK, 1, lease=2.0), session=7)
    scene.time = 1.5
    scene.tell(AcquirePermits(b"x", LOCK, 1, lease=2.0), session=8)
    assert 2.0 == scene.machine.due_at

    scene.time = 2.0
    scene.tick()
    assert (0, 3) == (scene.granted(7), scene.granted(8))
    scene.time = 3.9
    scene.tick()
    assert 3 == scene.granted(8)
    scene.time = 4.0
    assert GroupResult(False) == scene.tell(RenewPermits(b"x", LOCK, 1, 3), session=8)


def test_a_lease_is_renewed() -> None:
    """From the time of the renewal on; without a lease there is nothing to renew, and no end."""
    scene = Scene()
    scene.tell(AcquirePermits(b"x", LOCK, 1, lease=2.0), session=7)
    scene.tell(AcquirePermits(b"y", LOCK, 1), session=7)
    scene.time = 1.5
    assert GroupResult(True) == scene.tell(RenewPermits(b"x", LOCK, 1, 1), session=7)
    assert GroupResult(True) == scene.tell(RenewPermits(b"y", LOCK, 1, 2), session=7)
    scene.time = 3.4
    scene.tick()
    assert 1 == scene.granted(7)

    scene.time = 3.5
    scene.tick()
    assert 0 == scene.granted(7)
    assert PermitsGranted(2, 7) == scene.ask(AwaitGrant(b"y", LOCK, 7, 1))


def test_a_leader_is_known_by_token_and_value() -> None:
    """An observer sees every change, including a second term of the same leader."""
    scene = Scene()
    assert scene.ask(ReadHolders(b"x", ELECTION, 0)) is None
    scene.tell(AcquirePermits(b"x", ELECTION, 1, value=b"here"), session=7)
    assert PermitHolders(1, 7, b"here", 1, 0) == scene.ask(ReadHolders(b"x", ELECTION, 0))
    assert scene.ask(ReadHolders(b"x", ELECTION, 1)) is None

    scene.tell(ReleasePermits(b"x", ELECTION, 1, 1), session=7)
    assert PermitHolders(0, 0, b"", 0, 0) == scene.ask(ReadHolders(b"x", ELECTION, 1))


# -- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "code", "limit"),
    [
        (AcquirePermits(b"x", StructureKind.MAP, 1), Code.MALFORMED, 0),
        (permits(1, 1, capacity=0), Code.RANGE, PERMITS_MAX),
        (permits(1, 1, capacity=PERMITS_MAX + 1), Code.RANGE, PERMITS_MAX),
        (permits(1, 0), Code.RANGE, 3),
        (permits(1, 4), Code.RANGE, 3),
        (AcquirePermits(b"x", LOCK, 1, lease=0.01), Code.RANGE, int(LEASE_MAX)),
        (AcquirePermits(b"x", LOCK, 1, lease=LEASE_MAX + 1), Code.RANGE, int(LEASE_MAX)),
        (AcquirePermits(b"x", LOCK, 1, lease=float("nan")), Code.RANGE, int(LEASE_MAX)),
        (
            AcquirePermits(b"x", LOCK, 1, value=b"v" * (VALUE_BYTES_MAX + 1)),
            Code.TOO_LARGE,
            VALUE_BYTES_MAX,
        ),
    ],
)
def test_a_claim_over_a_limit_is_refused(command: AcquirePermits, code: Code, limit: int) -> None:
    """With the limit, and without an effect."""
    scene = Scene()

    assert CommandFailure(code, limit) == scene.tell(command, session=7)
    assert 0 == scene.machine.used_bytes


def test_a_queue_has_a_limit() -> None:
    """One more is refused."""
    scene = Scene()
    for owner in range(WAITERS_MAX + 1):
        scene.acquire(7, owner)

    assert CommandFailure(Code.WAITERS, WAITERS_MAX) == scene.acquire(8)


def test_a_hand_over_wakes_only_the_next_waiter() -> None:
    """So its cost does not depend on the length of the queue."""
    scene, owners = Scene(), range(1, 1001)
    for owner in owners:
        scene.acquire(7, owner)
    scene.machine.take_changed()

    scene.tell(ReleasePermits(b"x", LOCK, 1, 1), session=7)

    changed, topic = scene.machine.take_changed(), scene.machine.topic
    assert [1, 2] == [n for n in owners if topic(encode(AwaitGrant(b"x", LOCK, 7, n))) in changed]
