"""Gossip: accepting, refuting and forwarding updates, suspecting members and declaring them dead."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.config import GossipConfig
from cache.cluster.ids import Address
from cache.cluster.membership.gossip import LEAVE_DIRECT_MAX, REFUSAL_DISTRUST, MemberView
from cache.cluster.membership.members import INCARNATION_MAX, Member, MemberState
from cache.cluster.membership.outputs import MembersChanged, SendPacket
from cache.cluster.membership.packets import MemberUpdate, Packet, Ping
from tests.unit.cluster.membership.support import (
    ALIVE,
    CODEC,
    DEAD,
    LEFT,
    SUSPECT,
    a_member,
    a_view,
    an_update,
    notes,
    only,
    sent,
    state_of,
)

A, B, C, D, E = (a_member(name) for name in "abcde")


def suspected(incarnation: int = 0) -> Member:
    return a_member("b", incarnation, SUSPECT)


def forget_outputs(view: MemberView) -> None:
    view.outputs = []
    view.broadcasts.take(budget_bytes=1_000_000, limit=1)


# -- news of others ------------------------------------------------------------------------------


def test_unknown_member_is_welcomed() -> None:
    """Alive of an unknown member adds it, says so, and passes it on (memberlist)."""
    view = a_view(C)

    view.receive(an_update(B), 1.0)

    assert ALIVE == state_of(view, B)
    assert [("member.joined", B.id)] == notes(view.outputs)
    assert 1 == len(only(view.outputs, MembersChanged))
    assert (C.address, an_update(B)) in sent(view.outputs, MemberUpdate)


@pytest.mark.parametrize("state", [DEAD, LEFT])
def test_unknown_member_that_is_gone_is_not_added(state: MemberState) -> None:
    """A death or leave of a member never heard of is ignored (memberlist TestDeadNode_NoNode)."""
    view = a_view()

    view.receive(an_update(a_member("b", 0, state)), 1.0)

    assert state_of(view, B) is None
    assert [] == view.outputs


def test_unknown_suspect_is_added_and_suspected() -> None:
    """A suspect counts as a member until it is buried (SWIM §4.2)."""
    view = a_view(C)

    view.receive(an_update(suspected(), C), 1.0)

    assert SUSPECT == state_of(view, B)
    assert [("member.joined", B.id), ("member.suspect", B.id)] == notes(view.outputs)


def test_implausible_update_is_noted_and_ignored() -> None:
    """A record that makes no sense changes nothing (memberlist Wrong_VSN: ignored, no crash)."""
    view = a_view(B)
    record = msgspec.structs.replace(B.to_record(), incarnation=INCARNATION_MAX + 1, state=DEAD)

    view.receive(MemberUpdate(record=record, accuser=C.id), 1.0)

    assert ALIVE == state_of(view, B)
    assert [("member.implausible", B.id)] == notes(view.outputs)


def test_member_beyond_the_limit_is_noted_and_ignored() -> None:
    """The number of members remembered is bounded."""
    view = a_view(B)
    view.members._members_max = 2

    view.receive(an_update(C), 1.0)

    assert state_of(view, C) is None
    assert [("member.no_room", C.id)] == notes(view.outputs)


@pytest.mark.parametrize("state", [ALIVE, SUSPECT, DEAD])
def test_older_incarnation_never_overrides(state: MemberState) -> None:
    """An update of an incarnation already refuted is ignored (SWIM §4.2)."""
    view = a_view(a_member("b", 5))

    view.receive(an_update(a_member("b", 4, state), C), 1.0)

    assert a_member("b", 5) == view.members.get(B.id)
    assert [] == view.outputs


def test_replayed_alive_does_not_raise_the_dead() -> None:
    """Only a higher incarnation comes back from death (memberlist TestDeadNode_AliveReplay)."""
    view = a_view(a_member("b", 5, DEAD))

    view.receive(an_update(a_member("b", 5)), 1.0)

    assert DEAD == state_of(view, B)


@pytest.mark.parametrize("state", [SUSPECT, DEAD])
def test_higher_incarnation_brings_a_member_back(state: MemberState) -> None:
    """A refutation, which only the member itself can make, ends suspicion and death (SWIM §4.2)."""
    view = a_view(B)
    view.receive(an_update(a_member("b", 0, state), C), 1.0)
    forget_outputs(view)

    view.receive(an_update(a_member("b", 1)), 2.0)

    assert ALIVE == state_of(view, B)
    assert ("member.refuted", B.id) in notes(view.outputs)
    assert view.next_suspicion() is None


def test_mere_update_is_no_change_of_the_members() -> None:
    """A higher incarnation with the same record is passed on silently (memberlist)."""
    view = a_view(B)

    view.receive(an_update(a_member("b", 1)), 1.0)

    assert [] == only(view.outputs, MembersChanged)
    assert [(B.address, an_update(a_member("b", 1)))] == sent(view.outputs, MemberUpdate)


def test_changed_record_of_a_member_is_a_change() -> None:
    """Changed metadata causes exactly one event (memberlist TestAliveNode_ChangeMeta)."""
    view = a_view(B)

    view.receive(an_update(replace(B, incarnation=1, leaving=True)), 1.0)

    assert 1 == len(only(view.outputs, MembersChanged))


def test_new_generation_at_an_address_buries_the_old_life() -> None:
    """Only one process can listen at an address: a restarted member replaces its old life."""
    view = a_view(B, C)
    reborn = a_member("b", generation=2)

    view.receive(an_update(reborn), 1.0)

    assert (DEAD, ALIVE) == (state_of(view, B), state_of(view, reborn))
    assert [("member.dead", B.id), ("member.joined", reborn.id)] == notes(view.outputs)


def test_updates_about_the_old_life_do_not_touch_the_new_one() -> None:
    """Suspicion and death name a life, not an address (foca discards_known_old_identities_data)."""
    view = a_view(B, C)
    reborn = a_member("b", generation=2)
    view.receive(an_update(reborn), 1.0)

    for state in (SUSPECT, DEAD, LEFT):
        view.receive(an_update(a_member("b", 9, state), C), 2.0)

    assert ALIVE == state_of(view, reborn)


# -- suspicion -----------------------------------------------------------------------------------


def test_suspicion_that_runs_out_is_death() -> None:
    """Suspected for the whole timeout, a member is declared dead (SWIM §4.2)."""
    view = a_view(B)
    view.receive(an_update(suspected(), A), 1.0)

    view.expire_suspicions(3.9)
    before = state_of(view, B)
    view.expire_suspicions(4.0)

    assert (SUSPECT, DEAD) == (before, state_of(view, B))
    assert ("member.dead", B.id) in notes(view.outputs)


@pytest.mark.parametrize(("others", "deadline"), [(3, 4.0), (4, 19.0)])
def test_suspicion_waits_for_confirmations_only_where_there_are_enough(
    others: int, deadline: float
) -> None:
    """K = 0 when fewer than K others could confirm (memberlist TestMemberList_SuspectNode)."""
    view = a_view(*(a_member(name) for name in "bcde"[:others]))

    view.receive(an_update(suspected(), C), 1.0)

    assert deadline == view.next_suspicion()


def test_distinct_accusers_shorten_the_suspicion() -> None:
    """Each independent accuser brings the deadline closer, down to the minimum (Lifeguard §3.2)."""
    view = a_view(B, C, D, E)

    deadlines = []
    for accuser in (A, C, D, E):
        view.receive(an_update(suspected(), accuser), 1.0)
        deadlines.append(view.next_suspicion())

    assert pytest.approx([19.0, 11.5, 7.113, 4.0], abs=0.001) == deadlines


def test_confirmation_is_passed_on_with_its_accuser() -> None:
    """A confirmation is news for the others, too, so they can count it (Lifeguard §3.2)."""
    view = a_view(B, C, D, E)
    view.receive(an_update(suspected(), C), 1.0)
    forget_outputs(view)

    view.receive(an_update(suspected(), D), 1.0)

    assert an_update(suspected(), D) in [update for _, update in sent(view.outputs, MemberUpdate)]


def test_some_who_hear_of_a_suspicion_probe_the_suspect_next() -> None:
    """Twice as many as are needed: waiting for their turn, accusers would come too late."""
    others = [a_member(f"m{number}") for number in range(30)]
    accuser, suspect = others[:2]
    hurried = 0
    for seed in range(300):
        view = a_view(*others)
        view.rng.seed(seed)

        view.receive(an_update(replace(suspect, state=SUSPECT), accuser), 0.0)

        probed = view.members.next_probe()
        hurried += probed is not None and probed.id == suspect.id
    by_chance = 300 / len(others)

    assert 6 / 29 * 300 * 0.7 < hurried - by_chance < 6 / 29 * 300 * 1.3


def test_same_accuser_neither_shortens_nor_is_passed_on() -> None:
    """A repeated accusation is not evidence (Lifeguard §3.2; memberlist TestSuspectNode_Double)."""
    view = a_view(B, C, D, E)
    view.receive(an_update(suspected(), C), 1.0)
    forget_outputs(view)

    view.receive(an_update(suspected(), C), 1.5)

    assert 19.0 == view.next_suspicion()
    assert [] == view.outputs


def test_outdated_accusation_does_not_confirm() -> None:
    """A suspicion of an incarnation already refuted is no evidence (SWIM §4.2)."""
    view = a_view(a_member("b", 1), C, D, E)
    view.receive(an_update(suspected(1), C), 1.0)

    view.receive(an_update(suspected(0), D), 1.0)

    assert 19.0 == view.next_suspicion()


def test_suspicion_of_a_later_incarnation_starts_a_fresh_timer() -> None:
    """The old timer must not bury a member that refuted since (kinship; SWIM §4.2)."""
    view = a_view(B, C, D, E)
    for accuser in (C, D, E):
        view.receive(an_update(suspected(0), accuser), 1.0)

    view.receive(an_update(suspected(1), C), 3.0)

    assert 21.0 == view.next_suspicion()


# -- news of this member -------------------------------------------------------------------------


@pytest.mark.parametrize("state", [SUSPECT, DEAD, LEFT])
def test_refuted_accusation_raises_incarnation(state: MemberState) -> None:
    """Incarnation = accusation + 1, told at once; health is doubted (SWIM §4.2, Lifeguard §3.1)."""
    view = a_view(B)

    view.receive(an_update(a_member("a", 4, state), B), 1.0)

    assert a_member("a", 5) == view.local
    assert 1 == view.awareness.score
    assert [(B.address, an_update(a_member("a", 5)))] == sent(view.outputs, MemberUpdate)


def test_outdated_accusation_is_not_refuted_again() -> None:
    """A stale suspicion does not raise the incarnation (foca incarnation_does_not_increase)."""
    view = a_view(B)
    view.receive(an_update(a_member("a", 4, SUSPECT), B), 1.0)
    forget_outputs(view)

    view.receive(an_update(a_member("a", 4, SUSPECT), C), 2.0)

    assert (5, 1) == (view.local.incarnation, view.awareness.score)
    assert [] == view.outputs


def test_own_update_that_comes_back_is_ignored() -> None:
    """An echo of what this member said itself is no accusation."""
    view = a_view(B)

    view.receive(an_update(A, B), 1.0)

    assert [] == view.outputs


def test_later_claim_to_be_alive_is_overtaken_without_doubt() -> None:
    """Own record wins over a foreign one of itself (memberlist TestAliveNode_Refute)."""
    view = a_view(B)

    view.receive(an_update(replace(A, incarnation=7, weight=9), B), 1.0)

    assert (8, 1) == (view.local.incarnation, view.local.weight)
    assert 0 == view.awareness.score


def test_member_that_left_does_not_refute() -> None:
    """Leaving is final: no refutation follows the farewell."""
    view = a_view(B)
    view.leave(1.0)
    forget_outputs(view)

    view.receive(an_update(a_member("a", 9, DEAD), B), 2.0)

    assert (LEFT, 1) == (view.local.state, view.local.incarnation)
    assert [] == view.outputs


def test_announced_change_raises_the_incarnation() -> None:
    """Others take in a changed record only with a later incarnation (memberlist UpdateNode)."""
    view = a_view(B)

    view.announce(1.0, leaving=True)

    announced = replace(A, incarnation=1, leaving=True)
    assert announced == view.local
    assert [(B.address, an_update(announced))] == sent(view.outputs, MemberUpdate)


# -- leaving and dying ---------------------------------------------------------------------------


def test_leave_of_a_member_is_not_its_death() -> None:
    """Source: memberlist TestDeadNodeLeft."""
    view = a_view(B, C)

    view.receive(an_update(a_member("b", 1, LEFT)), 1.0)

    assert LEFT == state_of(view, B)
    assert [("member.left", B.id)] == notes(view.outputs)


def test_left_member_is_not_suspected() -> None:
    """An accusation that comes after the leave is void: leaving is final."""
    view = a_view(B, C)
    view.receive(an_update(a_member("b", 1, LEFT)), 1.0)
    forget_outputs(view)

    for state in (SUSPECT, DEAD, ALIVE):
        view.receive(an_update(a_member("b", 9, state), C), 2.0)

    assert LEFT == state_of(view, B)
    assert (None, []) == (view.next_suspicion(), view.outputs)


def test_leave_ends_a_suspicion() -> None:
    """A member that left is not declared dead when an older suspicion expires."""
    view = a_view(B, C)
    view.receive(an_update(suspected(), C), 1.0)

    view.receive(an_update(a_member("b", 1, LEFT)), 2.0)
    view.expire_suspicions(100.0)

    assert LEFT == state_of(view, B)


@pytest.mark.parametrize(
    ("others", "told"), [(1, 1), (LEAVE_DIRECT_MAX - 1, LEAVE_DIRECT_MAX - 1), (40, 8)]
)
def test_farewell_is_told_directly(others: int, told: int) -> None:
    """The leave goes to all members of a small cluster, and to a few distinct members of a large one."""
    view = a_view(*(a_member(f"m{i}") for i in range(others)))

    view.leave(1.0)

    farewells = sent(view.outputs, MemberUpdate)
    assert [an_update(a_member("a", 1, LEFT))] * told == [update for _, update in farewells]
    assert told == len({to for to, _ in farewells})


def test_each_buried_member_is_told_itself() -> None:
    """It may live and hear this: then it refutes (foca message_from_down_member_is_replied)."""
    doomed = [a_member(f"m{i}") for i in range(8)]
    view = a_view(*doomed)

    for member in doomed:
        view.declare_dead(member, A.id, 1.0)

    told = sent(view.outputs, MemberUpdate)
    assert all((m.address, an_update(replace(m, state=DEAD), A)) in told for m in doomed)


def test_recently_dead_member_is_gossiped_to() -> None:
    """Gossip reaches the dead for a while, so the wrongly buried refute (memberlist)."""
    view = a_view(C)
    view.members.put(a_member("b", 0, DEAD), 1.0)
    view.broadcasts.put(D.id, an_update(D))

    view.gossip_round(31.0)

    assert {B.address, C.address} == {packet.to for packet in only(view.outputs, SendPacket)}


def test_long_dead_member_is_not_gossiped_to() -> None:
    """After gossip_to_dead_time nothing goes there any more (memberlist TestGossipToDead)."""
    view = a_view(C)
    view.members.put(a_member("b", 0, DEAD), 1.0)
    view.broadcasts.put(D.id, an_update(D))

    view.gossip_round(31.1)

    assert {C.address} == {packet.to for packet in only(view.outputs, SendPacket)}


def test_refutation_of_a_refused_death_discredits_refusals_for_a_while() -> None:
    """A live member whose connections are refused is behind a firewall."""
    view = a_view(B)
    view.declare_dead_on_refusal(B, 1.0)

    view.receive(an_update(a_member("b", 1)), 2.0)

    instants = (2.0, 1.9 + REFUSAL_DISTRUST, 2.0 + REFUSAL_DISTRUST)
    assert [False, False, True] == [view.trusts_refusals(B.id, now) for now in instants]


# -- full state ----------------------------------------------------------------------------------


def test_remote_death_counts_as_suspicion_only() -> None:
    """A death learnt by push-pull must be confirmed (memberlist mergeState, TestMergeState)."""
    view = a_view(B, C)

    view.merge([a_member("b", 0, DEAD).to_record()], 1.0)

    assert (SUSPECT, 4.0) == (state_of(view, B), view.next_suspicion())


def test_merge_takes_in_what_is_later() -> None:
    """Alive by incarnation, unknown ones join, implausible ones are skipped (memberlist)."""
    view = a_view(a_member("b", 3), a_member("c", 3))
    bad = msgspec.structs.replace(D.to_record(), seniority=0)

    view.merge([a_member("b", 2).to_record(), bad, a_member("c", 4).to_record()], 1.0)
    view.merge([E.to_record()], 1.0)

    assert [0, 3, 4, 0] == [member.incarnation for member in view.members.all()]
    assert (None, ALIVE) == (state_of(view, D), state_of(view, E))


STATES = st.sampled_from(MemberState)
INCARNATIONS = st.integers(0, 2)


@given(
    about=st.sampled_from([A, B]),
    known=st.tuples(INCARNATIONS, STATES),
    told=st.tuples(INCARNATIONS, STATES),
)
def test_what_is_skipped_as_old_would_have_changed_nothing(
    about: Member, known: tuple[int, MemberState], told: tuple[int, MemberState]
) -> None:
    """Most of what is heard is old, and is not even taken apart; the twin takes it apart."""
    view = a_view(C, D, E)
    if about is A:
        view.members.set_local(incarnation=known[0])
    else:
        view.members.put(replace(about, incarnation=known[0], state=known[1]), 0.0)
    news = replace(about, incarnation=told[0], state=told[1])
    before = view.members.all()

    if view._is_old(news.to_record()):
        view.learn(news, C.id, 1.0)

        assert [] == view.outputs
        assert before == view.members.all()


def test_exchanges_bring_one_accuser_whoever_they_are_with() -> None:
    """A member that learns of a suspicion by push-pull is no witness, so it does not become an accuser."""
    view = a_view(B, C, D, E)

    for _ in range(3):
        view.merge([suspected().to_record()], 1.0)

    assert {B.id} == {
        r.accuser for _, r in sent(view.outputs, MemberUpdate) if r.record.state == SUSPECT
    }
    assert not view.suspicions[B.id].confirm(B.id, 2.0)
    assert view.suspicions[B.id].confirm(C.id, 2.0)


def test_own_death_in_a_merge_is_refuted() -> None:
    """The full state of another member is an update like any other."""
    view = a_view(B)

    view.merge([a_member("a", 0, DEAD).to_record()], 1.0)

    assert a_member("a", 1) == view.local


# -- telling -------------------------------------------------------------------------------------


def test_small_cluster_is_told_at_once() -> None:
    """In a cluster of up to 8, news goes to everybody without waiting for the gossip timer."""
    others = [a_member(f"m{i}") for i in range(6)]
    view = a_view(*others)

    view.receive(an_update(B), 1.0)

    everybody = {B.address, *(member.address for member in others)}
    assert everybody == {to for to, _ in sent(view.outputs, MemberUpdate)}


def test_large_cluster_is_told_through_a_few() -> None:
    """A gossip round goes to `gossip_fanout` distinct members (memberlist GossipNodes)."""
    view = a_view(*(a_member(f"m{i:02}") for i in range(20)))

    view.receive(an_update(B), 1.0)

    assert 3 == len({packet.to for packet in only(view.outputs, SendPacket)})


def test_packets_stay_below_the_limit_with_every_part() -> None:
    """Updates fill a packet up to its limit, the envelope included (memberlist UDPBufferSize)."""
    gossip = GossipConfig(packet_bytes_max=512)
    view = a_view(B, gossip=gossip)
    for i in range(50):
        member = a_member(f"n{i}" + "x" * (i % 20))
        view.broadcasts.put(member.id, an_update(member))

    for _ in range(60):
        view.send(B, Ping(sequence=2**31, target=B.id))

    sizes = [
        len(CODEC.sign(Packet(sender=A.id, parts=packet.parts)))
        for packet in only(view.outputs, SendPacket)
    ]
    assert 400 < max(sizes) <= 512


def test_round_without_news_sends_nothing() -> None:
    """Gossip costs nothing while nothing happens."""
    view = a_view(B, C)

    view.gossip_round(1.0)

    assert [] == view.outputs


def test_news_about_an_unreachable_address_is_told_to_the_others() -> None:
    """The recipients of an update do not depend on its subject."""
    view = a_view(C, D)
    moved = replace(B, address=Address("elsewhere:9"))

    view.receive(an_update(moved), 1.0)

    assert {C.address, D.address} <= {to for to, _ in sent(view.outputs, MemberUpdate)}


def test_what_a_newcomer_is_told_it_tells_nobody() -> None:
    """All but the newcomer know it already; it tells of itself only."""
    view = a_view()

    view.adopt([B.to_record(), C.to_record()], 1.0)
    before = list(view.outputs)
    view.announce(1.0)

    assert [] == only(before, SendPacket)
    assert {A.id} == {update.record.id for _, update in sent(view.outputs, MemberUpdate)}
    assert [ALIVE, ALIVE] == [state_of(view, B), state_of(view, C)]
