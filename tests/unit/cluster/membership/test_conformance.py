"""Rules that other membership libraries test too, one machine at a time."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from cache.cluster.config import GossipConfig
from cache.cluster.ids import Address
from cache.cluster.membership.members import (
    INCARNATION_JUMP_MAX,
    INCARNATION_MAX,
    Member,
    MemberList,
    MemberState,
)
from cache.cluster.membership.outputs import (
    Exchanged,
    MembersChanged,
    StartExchange,
    StreamProbe,
)
from cache.cluster.membership.packets import Ack, Nack, Ping, PingRequest
from cache.cluster.membership.swim import NEW_MEMBERS_MAX, Swim
from tests.unit.cluster.membership.support import (
    ALIVE,
    CODEC,
    DEAD,
    LEFT,
    SUSPECT,
    Mesh,
    a_config,
    a_member,
    a_packet,
    a_swim,
    a_view,
    an_update,
    notes,
    only,
    sent,
    state_of,
)

A, B, C, D, E, F = (a_member(name) for name in "abcdef")
DOGPILE = GossipConfig(
    probe_interval=1.0, probe_timeout=0.5, suspicion_multiplier=5, suspicion_max_multiplier=2
)
"""Ten times the durations of memberlist's test, which are below `SUSPICION_MIN`."""


# -- suspicion -----------------------------------------------------------------------------------


def test_a_suspicion_that_ran_out_buries_once() -> None:
    """The timer never fires twice."""
    view = a_view(B)
    view.suspect(B, A.id, 0.0)
    view.expire_suspicions(3.0)
    view.outputs.clear()

    view.expire_suspicions(30.0)

    assert ([], None) == (view.outputs, view.next_suspicion())


@pytest.mark.parametrize(("members", "seconds"), [(2, 5.0), (4, 5.0), (5, 10.0), (6, 10.0)])
def test_a_lone_accuser_waits_for_others_only_where_there_are_enough(
    members: int, seconds: float
) -> None:
    """With up to four members nobody could confirm; from five on the longest time applies."""
    view = a_view(*(B, C, D, E, F)[: members - 1], gossip=DOGPILE)

    view.suspect(B, A.id, 0.0)

    assert pytest.approx(seconds) == view.next_suspicion()


def test_each_confirmation_brings_the_death_closer_by_less() -> None:
    """7.5, 6.038 and 5 s with one, two and three confirmations; a fourth changes nothing."""
    view = a_view(B, C, D, E, F, a_member("g"), gossip=DOGPILE)
    view.suspect(B, A.id, 0.0)

    deadlines = []
    for accuser in (C, D, E, F):
        view.receive(an_update(replace(B, state=SUSPECT), accuser), 0.0)
        deadlines.append(view.next_suspicion())

    assert pytest.approx([7.5, 6.038, 5.0, 5.0], abs=0.001) == deadlines


def test_whoever_doubts_itself_hears_a_suspect_before_a_burst_of_accusers_buries_it() -> None:
    """Members whose traffic was held up accuse in one burst, a millisecond before the answers come."""
    deadlines = []
    for failures in (0, 7):
        view = a_view(B, C, D, E, F)
        view.suspect(B, A.id, 0.0)
        view.awareness.add(failures)
        for accuser in (C, D, E):
            view.receive(an_update(replace(B, state=SUSPECT), accuser), 8.0)
        deadlines.append(view.next_suspicion())

    assert [8.0, 8.0 + 8 * 0.5] == deadlines


def test_a_refuted_suspicion_is_no_new_member() -> None:
    """The same incarnation keeps the suspicion, a higher one clears it without a join."""
    view = a_view(B, C)
    view.suspect(B, C.id, 0.0)
    view.receive(an_update(B), 0.1)
    before = state_of(view, B)
    view.outputs.clear()

    view.receive(an_update(replace(B, incarnation=1)), 0.2)

    assert (SUSPECT, ALIVE) == (before, state_of(view, B))
    assert ([("member.refuted", B.id)], []) == (
        notes(view.outputs),
        only(view.outputs, MembersChanged),
    )


def test_the_highest_accusation_possible_wraps_nothing() -> None:
    """One below the limit is refuted at the limit; at the limit the counter stays."""
    view = a_view(B)
    view.members.set_local(incarnation=INCARNATION_MAX - 2)
    view.receive(an_update(replace(A, state=SUSPECT, incarnation=INCARNATION_MAX - 1), B), 1.0)
    refuted = view.local.incarnation

    view.receive(an_update(replace(A, state=SUSPECT, incarnation=INCARNATION_MAX), B), 2.0)

    assert (INCARNATION_MAX, INCARNATION_MAX) == (refuted, view.local.incarnation)
    assert ALIVE is view.local.state


def test_a_member_that_cannot_refute_any_more_says_so() -> None:
    """At the highest incarnation the others will declare it dead, so it warns the operator."""
    view = a_view(B)
    view.members.set_local(incarnation=INCARNATION_MAX)

    view.receive(an_update(replace(A, state=SUSPECT, incarnation=INCARNATION_MAX), B), 1.0)

    assert [("member.cannot_refute", A.id)] == notes(view.outputs)


@pytest.mark.parametrize("state", [ALIVE, SUSPECT, DEAD, LEFT])
@pytest.mark.parametrize("about", [A, B])
def test_a_great_jump_of_an_incarnation_is_implausible(about: Member, state: MemberState) -> None:
    """A member raises its own by one at a time, so few updates cannot exhaust the counter."""
    view = a_view(B)

    jump = replace(about, state=state, incarnation=INCARNATION_JUMP_MAX + 1)
    view.receive(an_update(jump, C), 1.0)

    assert [("member.implausible", about.id)] == notes(view.outputs)
    assert [A, B] == view.members.all()


def test_a_jump_that_a_long_absence_explains_is_believed() -> None:
    """A member that was cut off for a long time has missed many refutations."""
    view = a_view(B)

    view.receive(an_update(replace(B, incarnation=INCARNATION_JUMP_MAX)), 1.0)

    assert [INCARNATION_JUMP_MAX] == [member.incarnation for member in view.members.others()]


# -- names, addresses, records -------------------------------------------------------------------


def test_a_name_that_is_used_elsewhere_takes_nothing_over() -> None:
    """A life is known by its id, so a second one of a name is another member."""
    view = a_view(B)
    namesake = replace(a_member("b", generation=2, seniority=5), address=Address("z:1"))

    view.receive(an_update(namesake), 1.0)

    assert (ALIVE, ALIVE) == (state_of(view, B), state_of(view, namesake))
    assert (B, namesake) == (view.members.at(B.address), view.members.at(namesake.address))


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_name_that_two_live_members_use_is_told_to_everybody(name: str) -> None:
    """To the two themselves, too; nobody is hindered."""
    view = a_view(B)
    namesake = replace(a_member(name, generation=2, seniority=5), address=Address("z:1"))

    view.receive(an_update(namesake), 1.0)

    assert {("member.joined", namesake.id), ("member.name_conflict", namesake.id)} == set(
        notes(view.outputs)
    )


def test_a_predecessor_at_the_own_address_is_no_conflict_of_names() -> None:
    """The others may still list the host member that this one has taken over from."""
    view = a_view(B)

    view.receive(an_update(a_member("a", generation=2)), 1.0)

    assert "member.name_conflict" not in dict(notes(view.outputs))


def test_a_restart_at_the_same_address_is_no_conflict_of_names() -> None:
    """The older life is over, however recently it died."""
    view = a_view(B)

    view.receive(an_update(a_member("b", generation=2, seniority=5)), 1.0)

    assert "member.name_conflict" not in dict(notes(view.outputs))


def test_a_name_is_free_at_once_after_a_leave() -> None:
    """A member that left can reuse its name at another address."""
    view = a_view(B)
    view.receive(an_update(replace(B, state=LEFT, incarnation=1)), 1.0)
    reborn = replace(a_member("b", generation=2, seniority=5), address=Address("z:1"))

    view.receive(an_update(reborn), 1.0)

    assert (LEFT, ALIVE) == (state_of(view, B), state_of(view, reborn))


def test_the_address_a_member_tells_counts_not_where_its_packets_come_from() -> None:
    """Behind a translated address peers see the advertised one."""
    swim = a_swim(C)
    outside = replace(a_packet(B, an_update(B)), source=Address("nat:9"))

    swim.handle(outside, 0.1)

    assert B == swim.view.members.get(B.id)
    assert (B, None) == (swim.view.members.at(B.address), swim.view.members.at(Address("nat:9")))


def test_a_changed_tag_reaches_every_member() -> None:
    """Metadata is visible on all sides, and so is its update."""
    mesh = Mesh(*"abcd")
    mesh.run(5.0)

    mesh.swims["b"].view.announce(mesh.now, tags={"rack": "7"})
    mesh.run(0.2)

    tags = [swim.view.members.get(B.id) for swim in mesh.swims.values()]
    assert [{"rack": "7"}] * 4 == [dict(member.tags) for member in tags if member is not None]


def test_both_sides_of_an_exchange_know_everybody() -> None:
    """After one push-pull both have the union of what they knew."""
    one, other = a_swim(B, C), a_swim(D, local="b")
    views = [[m.to_record() for m in swim.view.members.all()] for swim in (one, other)]

    one.handle(Exchanged(views[1]), 1.0)
    other.handle(Exchanged(views[0]), 1.0)

    for swim in (one, other):
        assert {A.id, B.id, C.id, D.id} == {member.id for member in swim.view.members.live()}


# -- probes --------------------------------------------------------------------------------------


def test_a_lone_other_member_is_probed_each_time() -> None:
    """With one active member every round is that member."""
    members = MemberList(A, Random(7), members_max=8)
    members.put(B, 0.0)

    assert [B] * 5 == [members.next_probe() for _ in range(5)]


def test_three_pings_in_a_packet_get_three_answers() -> None:
    """Each part is handled. The acks share a packet, so it is no larger than the request."""
    swim = a_swim(B)

    swim.handle(a_packet(B, *(Ping(sequence=n, target=A.id) for n in (1, 2, 3))), 0.1)

    [packet] = swim.take_outputs()
    assert (B.address, [Ack(n) for n in (1, 2, 3)]) == (
        getattr(packet, "to", None),
        getattr(packet, "parts", None),
    )


def test_a_stranger_is_answered_with_nothing_but_the_acknowledgement() -> None:
    """News would make the answer larger than the question, for an address of his choice."""
    swim = a_swim(B)
    swim.view.broadcasts.put(B.id, an_update(B))

    swim.handle(a_packet(a_member("z"), Ping(sequence=9, target=A.id)), 0.1)

    [packet] = swim.take_outputs()
    assert [Ack(sequence=9)] == getattr(packet, "parts", None)


def test_newcomers_of_one_packet_are_bounded() -> None:
    """A packet of 64 KiB cannot fill the list; what is left out comes with the next one."""
    swim = a_swim(B)
    crowd = [a_member(f"m{number:03}") for number in range(2 * NEW_MEMBERS_MAX)]

    counts = []
    for at in (0.1, 0.2):
        swim.handle(a_packet(B, *map(an_update, crowd), an_update(replace(B, incarnation=1))), at)
        counts.append(len(swim.view.members.others()))

    assert [1 + NEW_MEMBERS_MAX, 1 + 2 * NEW_MEMBERS_MAX] == counts
    assert [1] == [m.incarnation for m in swim.view.members.others() if m.id == B.id]


def test_a_relay_is_not_asked_about_itself() -> None:
    """A member that can answer such a request also answers direct pings."""
    swim = a_swim(B)

    swim.handle(a_packet(B, PingRequest(5, A.id, A.address)), 0.1)
    swim.tick(0.6)

    assert ([], {}) == (sent(swim.take_outputs(), Nack), swim._relays)
    assert [] == sent(swim.take_outputs(), Ping)


def test_packets_in_ones_own_name_change_no_member() -> None:
    """A message that claims to come from this member, or asks about it, changes no state."""
    swim = a_swim(B, C)

    swim.handle(a_packet(A, an_update(A), PingRequest(5, A.id, A.address), Ack(5)), 0.1)

    assert [A, B, C] == swim.view.members.live()
    assert (0, [], {}) == (
        swim.view.awareness.score,
        notes(swim.take_outputs()),
        swim.view.suspicions,
    )


def test_probing_goes_on_after_a_target_left_in_the_middle_of_its_probe() -> None:
    """The cycle that came to nothing leaves no timer, and the next one starts on time."""
    swim = a_swim(B, C)
    swim.tick(1.0)
    [(to, _)] = sent(swim.take_outputs(), Ping)
    gone, other = (B, C) if to == B.address else (C, B)
    swim.handle(a_packet(gone, an_update(replace(gone, state=LEFT, incarnation=1))), 1.2)

    for at in (1.5, 2.0, 2.0):
        swim.tick(at)

    pings = sent(swim.take_outputs(), Ping)
    assert [other.address] == [to for to, _ in pings]
    assert {} == swim.view.suspicions


@pytest.mark.parametrize("state", [DEAD, LEFT])
def test_nobody_is_asked_about_a_target_that_went_during_its_probe(state: MemberState) -> None:
    """Neither relays nor the stream, and the silence is held against nobody."""
    swim = a_swim(B, C, D)
    swim.view.members.probe_next(B.id)
    swim.tick(1.0)
    swim.take_outputs()
    swim.handle(a_packet(C, an_update(replace(B, state=state, incarnation=1), C)), 1.2)

    for at in (1.5, 2.0):
        swim.tick(at)

    outputs = swim.take_outputs()
    assert ([], []) == (sent(outputs, PingRequest), only(outputs, StreamProbe))
    assert 0 == swim.view.awareness.score
    assert 1 == len([to for to, _ in sent(outputs, Ping)])


def test_the_dead_are_tried_again_and_again_and_nobody_else_is() -> None:
    """Contact with a dead member re-arms itself; the live and the departed are left alone."""
    config = a_config(GossipConfig(rejoin_interval=5.0, push_pull_interval=10_000.0))
    swim = Swim(A, config, CODEC, Random(7))
    for member in (replace(B, state=DEAD), C, replace(D, state=LEFT)):
        swim.view.members.put(member, 0.0)
    swim._timers.rejoin_at = 5.0

    tried = []
    for second in range(1, 31):
        swim.tick(float(second))
        tried += only(swim.take_outputs(), StartExchange)

    assert {StartExchange(B.address)} == set(tried)
    assert 5 <= len(tried) <= 7


# -- machines wired to each other ----------------------------------------------------------------


class OneWayMesh(Mesh):
    """Streams need both directions: where one is cut, nothing is exchanged either."""

    def _exchange(self, name: str, to: str) -> list[str]:
        return [] if (to, name) in self.cut else super()._exchange(name, to)


@pytest.mark.parametrize("seed", range(5))
def test_a_member_that_only_hears_is_removed_and_nobody_healthy_is(seed: int) -> None:
    """Its packets are lost; it cannot accuse others, and cannot refute."""
    mesh = OneWayMesh(*"abcde", seed=seed, streams=False)
    mesh.run(3.0)
    mesh.cut = {("d", other): None for other in "abce"}

    mesh.run(60.0)

    healthy = {name: swim for name, swim in mesh.swims.items() if name != "d"}
    assert {DEAD} == {state_of(swim.view, D) for swim in healthy.values()}
    buried = {member for _, name, member in mesh.noted("member.dead") if name in healthy}
    assert {D.id} == buried


def test_an_address_is_joined_again_as_often_as_one_likes() -> None:
    """Every life after a crash is taken in, and only the last one counts."""
    mesh = Mesh(*"abc")

    for generation in range(2, 6):
        mesh.crash("b")
        reborn = a_member("b", generation=generation, seniority=10 + generation)
        swim = Swim(reborn, a_config(), CODEC, Random(generation))
        swim.view.members.put(A, 0.0)
        mesh.add("b", swim)
        swim.view.announce(mesh.now)
        mesh.run(2.0)

    for name in "ac":
        live = [member.id for member in mesh.swims[name].view.members.live()]
        assert sorted([A.id, reborn.id, C.id]) == sorted(live)
