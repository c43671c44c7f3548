"""The machine of SWIM with Lifeguard: stepped by hand, and several wired to each other."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.outputs import (
    Exchanged,
    LoopStalled,
    MembersChanged,
    Output,
    Refused,
    SendPacket,
    StartExchange,
    StreamProbe,
    StreamProbed,
)
from cache.cluster.membership.packets import Ack, MemberUpdate, Nack, Ping, PingRequest
from cache.cluster.membership.swim import Swim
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
    an_update,
    notes,
    only,
    sent,
    state_of,
)

A, B, C, D, E = (a_member(name) for name in "abcde")


def life_of(member: Member) -> str:
    """Return what a ping calls a member."""
    return member.id.partition("#")[2]


def begin_probe(swim: Swim, now: float = 1.0) -> tuple[Address, Ping]:
    """Let the machine probe somebody now, and return whom."""
    swim.tick(now)
    [(to, ping)] = sent(swim.take_outputs(), Ping)
    return to, ping


def ask_relays(swim: Swim, now: float = 1.5) -> list[Output]:
    """Let the direct probe be late, and return what was done about it."""
    swim.tick(now)
    return swim.take_outputs()


# -- the probe: direct, indirect, by stream, suspicion, death ------------------------------------


def test_probe_pings_one_member_by_its_life() -> None:
    """Each protocol period one member is pinged (SWIM §3.1)."""
    swim = a_swim(B)

    to, ping = begin_probe(swim)

    assert (B.address, life_of(B)) == (to, ping.target)


def test_member_probes_once_per_interval() -> None:
    """The load of probing is one ping per interval, whatever the size (SWIM §3.1)."""
    swim = a_swim(B, C, D)

    pings = 0
    for tenth in range(10, 60):
        swim.tick(tenth / 10)
        for to, ping in sent(swim.take_outputs(), Ping):
            target = next(member for member in (B, C, D) if member.address == to)
            swim.handle(a_packet(target, Ack(sequence=ping.sequence)), tenth / 10)
            pings += 1

    assert 5 == pings


def test_first_probe_comes_at_a_random_instant_of_the_interval() -> None:
    """Members started together do not probe in step (memberlist: staggered triggers)."""
    swims = [Swim(A, a_config(), CODEC, Random(seed)) for seed in range(20)]

    for swim in swims:
        swim.start(50.0)

    first = {swim._timers.probe_at for swim in swims}
    assert 20 == len(first)
    assert 50.0 <= min(first) <= max(first) <= 51.0


def test_a_joining_member_merges_all_lists_and_is_the_youngest() -> None:
    """The oldest member coordinates, so a join must not change it."""
    swim, newest = Swim(A, a_config(), CODEC, Random(7)), replace(D, seniority=9)

    swim.join([[B.to_record(), C.to_record()], [newest.to_record()]], 0.0)

    assert 10 == swim.view.local.seniority
    assert [B.id, C.id, D.id, A.id] == [member.id for member in swim.view.members.live()]
    assert 2 == sum(isinstance(output, StartExchange) for output in swim.take_outputs())


def test_acknowledged_probe_bothers_nobody_else() -> None:
    """A member that answers in time stays alive (memberlist TestProbeNode)."""
    swim = a_swim(B, C)
    _, ping = begin_probe(swim)

    swim.handle(a_packet(B, Ack(sequence=ping.sequence)), 1.1)
    outputs = ask_relays(swim)

    assert ([], []) == (sent(outputs, PingRequest), only(outputs, StreamProbe))
    assert [ALIVE, ALIVE] == [member.state for member in swim.view.members.others()]


def test_numbers_of_probes_recur_and_are_still_answered() -> None:
    """A number takes two bytes; after 65,536 of them the first one comes again."""
    swim = a_swim(B)
    swim._sequence = 2**16 - 1
    _, ping = begin_probe(swim)

    swim.handle(a_packet(B, Ack(sequence=ping.sequence)), 1.1)

    assert 0 == ping.sequence
    assert [] == only(ask_relays(swim), StreamProbe)


def test_late_probe_asks_relays_and_the_stream() -> None:
    """k others are asked to ping it, the stream is tried beside (SWIM §3.1; memberlist)."""
    swim = a_swim(B, C, D, E, a_member("f"), a_member("g"))
    to, ping = begin_probe(swim)

    outputs = ask_relays(swim)

    relays = sent(outputs, PingRequest)
    assert 3 == len({relay for relay, _ in relays} - {to, A.address})
    target = next(member.id for member in swim.view.members.others() if member.address == to)
    assert {PingRequest(ping.sequence, target, to)} == {request for _, request in relays}
    assert [StreamProbe(ping.sequence, target, to, 0.5)] == only(outputs, StreamProbe)


def test_relays_are_asked_once() -> None:
    """One indirect round per probe (SWIM §3.1)."""
    swim = a_swim(B, C)
    begin_probe(swim)
    ask_relays(swim)

    outputs = ask_relays(swim, 1.7)

    assert [] == outputs


def test_relay_pings_the_target_and_passes_its_answer_on() -> None:
    """The relay answers with the requester's sequence number (memberlist HandleIndirectPing)."""
    swim = a_swim(B, C)

    swim.handle(a_packet(B, PingRequest(77, C.id, C.address)), 0.1)
    [(to, ping)] = sent(swim.take_outputs(), Ping)
    swim.handle(a_packet(C, Ack(sequence=ping.sequence)), 0.2)

    assert (C.address, life_of(C)) == (to, ping.target)
    assert [(B.address, Ack(sequence=77))] == sent(swim.take_outputs(), Ack)


def test_indirect_acknowledgement_saves_the_target() -> None:
    """A relayed answer counts like a direct one (SWIM §3.1)."""
    swim = a_swim(B, C)
    _, ping = begin_probe(swim)
    ask_relays(swim)

    swim.handle(a_packet(C, Ack(sequence=ping.sequence)), 1.8)
    swim.tick(2.0)

    assert [] == [note for note in notes(swim.take_outputs()) if note[0] == "member.suspect"]


def test_answer_by_stream_saves_the_target() -> None:
    """Packets lost one way do not make a member suspect (memberlist FallbackTCP)."""
    swim = a_swim(B)
    _, ping = begin_probe(swim)
    ask_relays(swim)

    swim.handle(StreamProbed(ping.sequence, alive=True, gone=False), 1.8)
    swim.tick(2.0)

    assert ALIVE == state_of(swim.view, B)
    assert [("member.stream_only", B.id)] == notes(swim.take_outputs())


def test_acknowledgement_of_another_probe_is_ignored() -> None:
    """An ack with an old number is no answer (foca probe_cycle_requires_correct_probe_number)."""
    swim = a_swim(B)
    _, ping = begin_probe(swim)

    swim.handle(a_packet(B, Ack(sequence=ping.sequence - 1)), 1.1)
    swim.tick(2.0)

    assert SUSPECT == state_of(swim.view, B)


def test_member_that_answers_nobody_is_suspected_at_the_end_of_the_interval() -> None:
    """No answer, direct or not, within the period: suspect (SWIM §4.2)."""
    swim = a_swim(B)
    begin_probe(swim)
    ask_relays(swim)

    swim.tick(1.99)
    before = state_of(swim.view, B)
    swim.tick(2.0)

    assert (ALIVE, SUSPECT) == (before, state_of(swim.view, B))
    assert [("member.suspect", B.id)] == notes(swim.take_outputs())


def test_suspected_member_is_told_with_the_next_ping() -> None:
    """The ping to a suspect carries the suspicion first (Lifeguard §3.3, buddy system)."""
    suspect = a_member("b", 0, SUSPECT)
    swim = a_swim(suspect)

    swim.tick(1.0)

    [packet] = only(swim.take_outputs(), SendPacket)
    assert an_update(suspect, A) == packet.parts[0]
    assert isinstance(packet.parts[1], Ping)


def test_suspected_member_still_dies_when_nobody_confirms() -> None:
    """The suspicion runs out by itself (SWIM §4.2; memberlist TestProbeNode_Suspect)."""
    swim = a_swim(B)
    begin_probe(swim)
    swim.tick(2.0)

    swim.tick(5.0)

    assert DEAD == state_of(swim.view, B)
    assert ("member.dead", B.id) in notes(swim.take_outputs())


def test_failed_probe_of_a_suspect_confirms_it() -> None:
    """An own failed probe is independent evidence for what others suspect (Lifeguard §3.2)."""
    swim = a_swim(B, C, D, E)
    swim.handle(a_packet(C, an_update(a_member("b", 0, SUSPECT), C)), 0.1)
    swim.view.members._probe_order = [B.id]
    begin_probe(swim)

    swim.tick(2.0)

    assert pytest.approx(0.1 + 10.5) == swim.view.next_suspicion()


def probe_another_host(local_host: str = "here") -> tuple[Swim, Ping, list[StreamProbe]]:
    """Let a probe of B be late. C and D share its host, and E is on another one."""
    swim = a_swim(*(replace(one, host="there") for one in (B, C, D)), E)
    swim.view.members.set_local(host=local_host)
    swim.view.members.probe_next(B.id)
    _, ping = begin_probe(swim)
    return swim, ping, only(ask_relays(swim), StreamProbe)


def suspects_at_the_end(swim: Swim) -> list[Member]:
    """End the probe, and return the members that are suspect."""
    swim.tick(2.0)
    return [one for one in (B, C, D, E) if state_of(swim.view, one) is SUSPECT]


def test_members_of_a_silent_host_become_suspects_together() -> None:
    """The nacks that they owe do not count against the local health."""
    swim, ping, _ = probe_another_host()
    swim.handle(a_packet(E, Nack(sequence=ping.sequence)), 1.9)

    assert [B, C, D] == suspects_at_the_end(swim)
    assert 0 == swim.view.awareness.score


def test_neighbour_whose_stalls_outlast_a_suspicion_needs_its_own_probe() -> None:
    """A probe of a member without lag would get it declared dead in its next stall."""
    swim, ping, _ = probe_another_host()
    swim.view.members.set_lag(C.id, 5.0)
    swim.view.members.set_lag(D.id, 2.0)
    swim.handle(a_packet(E, Nack(sequence=ping.sequence)), 1.9)

    assert [B, D] == suspects_at_the_end(swim)


def test_one_response_by_stream_saves_all_neighbours() -> None:
    swim, ping, streams = probe_another_host()
    (token,) = [one.token for one in streams if one.member == C.id]
    swim.handle(StreamProbed(token, alive=True, gone=False), 1.6)
    for relay in (C, D, E):
        swim.handle(a_packet(relay, Nack(sequence=ping.sequence)), 1.9)

    assert [B] == suspects_at_the_end(swim)


@pytest.mark.parametrize(("relays", "score"), [((C, D, E), 0), ((C, D), 1)])
def test_a_nack_shows_that_a_host_is_not_silent(relays: tuple[Member, ...], score: int) -> None:
    """A stream may respond later than a packet. The nack that E owes still counts against the health."""
    swim, ping, _ = probe_another_host()
    for relay in relays:
        swim.handle(a_packet(relay, Nack(sequence=ping.sequence)), 1.9)

    assert [B] == suspects_at_the_end(swim)
    assert score == swim.view.awareness.score


def test_member_that_hears_nobody_suspects_no_whole_host() -> None:
    swim, _, _ = probe_another_host()

    assert [B] == suspects_at_the_end(swim)


def test_members_of_the_own_host_are_probed_one_by_one() -> None:
    _, _, streams = probe_another_host(local_host="there")

    assert [B.id] == [one.member for one in streams]


def test_member_that_left_during_its_probe_is_not_suspected() -> None:
    """A leave ends the probe's meaning (foca: membership changes mid-probe)."""
    swim = a_swim(B, C)
    swim.view.members._probe_order = [B.id]
    begin_probe(swim)

    swim.handle(a_packet(C, an_update(a_member("b", 1, LEFT))), 1.2)
    swim.tick(2.0)

    assert LEFT == state_of(swim.view, B)


def test_alone_nobody_is_probed() -> None:
    """Without others there is no probe target (foca next_yields_none)."""
    swim = a_swim()

    swim.tick(1.0)

    assert [] == sent(swim.take_outputs(), Ping)


# -- refused streams -----------------------------------------------------------------------------


def test_refused_stream_probe_buries_at_once() -> None:
    """Nobody listens at the address: no timeout is needed to know that the life is over."""
    swim = a_swim(B)
    _, ping = begin_probe(swim)
    ask_relays(swim)

    swim.handle(StreamProbed(ping.sequence, alive=False, gone=True), 1.6)

    assert DEAD == state_of(swim.view, B)


def test_unanswered_stream_probe_alone_buries_nobody() -> None:
    """Silence is no proof; the suspicion decides."""
    swim = a_swim(B)
    _, ping = begin_probe(swim)
    ask_relays(swim)

    swim.handle(StreamProbed(ping.sequence, alive=False, gone=False), 1.6)

    assert ALIVE == state_of(swim.view, B)


def test_answer_to_a_stream_probe_never_made_is_ignored() -> None:
    """Stale tokens change nothing (foca: stale timers are ignored by token)."""
    swim = a_swim(B)

    swim.handle(StreamProbed(12345, alive=False, gone=True), 1.6)

    assert [] == swim.take_outputs()


def test_refused_stream_is_verified_once_more_before_it_is_believed() -> None:
    """A refusal seen elsewhere makes the machine look itself, once at a time."""
    swim = a_swim(B)

    swim.handle(Refused(B.address), 0.1)
    swim.handle(Refused(B.address), 0.1)

    [probe] = only(swim.take_outputs(), StreamProbe)
    assert (B.id, B.address, ALIVE) == (probe.member, probe.address, state_of(swim.view, B))


def test_refusals_of_a_member_that_refuted_one_are_no_evidence() -> None:
    """Its streams are blocked, not its port empty: packets decide for a while."""
    swim = a_swim(B)
    swim.view.declare_dead_on_refusal(B, 0.1)
    swim.handle(a_packet(B, an_update(a_member("b", 1))), 0.2)
    swim.take_outputs()

    swim.handle(Refused(B.address), 1.0)

    assert [] == swim.take_outputs()


def probe_for_another_instance() -> tuple[Swim, Member]:
    """Let C report another instance at the address of B, and let the probe of B time out."""
    swim, other = a_swim(B, C), a_member("b", generation=2, seniority=5)
    swim.handle(a_packet(C, an_update(other)), 0.1)
    [probe] = only(swim.take_outputs(), StreamProbe)
    swim.handle(StreamProbed(probe.token, alive=False, gone=False), 0.6)
    return swim, other


@pytest.mark.parametrize("is_running", [True, False])
def test_unanswered_probe_for_another_instance_is_repeated(is_running: bool) -> None:
    """A short stall does not make a member dead, even if others report a former instance as alive."""
    swim, other = probe_for_another_instance()

    swim.tick(1.0)
    [probe] = only(swim.take_outputs(), StreamProbe)
    swim.handle(StreamProbed(probe.token, alive=is_running, gone=not is_running), 1.1)

    expected = [ALIVE, None] if is_running else [DEAD, ALIVE]
    assert expected == [state_of(swim.view, one) for one in (B, other)]


def test_withheld_instance_is_added_once_the_silent_one_is_dead() -> None:
    """Gossip may not repeat the update."""
    swim, other = probe_for_another_instance()

    swim.handle(a_packet(C, an_update(replace(B, state=DEAD), C)), 0.7)
    swim.tick(1.0)

    assert ALIVE is state_of(swim.view, other)


@pytest.mark.parametrize("is_first", [True, False], ids=["first list", "second list"])
def test_join_probes_an_address_for_which_the_lists_name_two_instances(is_first: bool) -> None:
    """A peer that was paused while the cluster restarted lists a former instance with a higher seniority."""
    swim, former = Swim(A, a_config(), CODEC, Random(7)), a_member("b", generation=2, seniority=5)
    lists = [[C.to_record(), former.to_record()], [B.to_record()]]

    swim.join(lists if is_first else lists[::-1], 0.0)
    [probe] = only(swim.take_outputs(), StreamProbe)
    swim.handle(StreamProbed(probe.token, alive=not is_first, gone=is_first), 0.1)

    assert [B.id] == [one.id for one in swim.view.members.live() if one.address == B.address]


# -- answering -----------------------------------------------------------------------------------


@pytest.mark.parametrize("target", [A.id, life_of(A)])
def test_ping_is_answered_with_its_number(target: str) -> None:
    """A ping is acknowledged to where it came from; it names a life, its member too if it likes."""
    swim = a_swim(B)

    swim.handle(a_packet(B, Ping(sequence=9, target=target)), 0.1)

    assert [SendPacket(B.address, [Ack(sequence=9)])] == swim.take_outputs()


@pytest.mark.parametrize(
    "target", [a_member("a", generation=2).id, life_of(a_member("a", generation=2)), B.id, ""]
)
def test_ping_for_another_life_is_not_answered(target: str) -> None:
    """A restarted process does not keep its old life alive (memberlist HandlePing_WrongNode)."""
    swim = a_swim(B)

    swim.handle(a_packet(B, Ping(sequence=9, target=target)), 0.1)

    assert [] == swim.take_outputs()


def test_acknowledgement_carries_news() -> None:
    """Updates ride on acks (SWIM §4.1; memberlist TestSendMsg_Piggyback)."""
    swim = a_swim(B)
    swim.view.broadcasts.put(C.id, an_update(C))

    swim.handle(a_packet(B, Ping(sequence=9, target=A.id)), 0.1)

    assert [SendPacket(B.address, [Ack(sequence=9), an_update(C)])] == swim.take_outputs()


def test_buried_member_that_talks_is_told_so() -> None:
    """It learns of its death and refutes (foca message_from_down_member_is_replied)."""
    dead = a_member("b", 0, DEAD)
    swim = a_swim(dead)

    swim.handle(a_packet(B, Ack(sequence=0)), 0.1)

    assert [(B.address, an_update(dead, A))] == sent(swim.take_outputs(), MemberUpdate)


# -- Lifeguard: nack and local health ------------------------------------------------------------


def test_relay_without_an_answer_says_so_in_time() -> None:
    """The nack comes at 80 % of the probe timeout, once (Lifeguard §3.1)."""
    swim = a_swim(B, C)
    swim.handle(a_packet(B, PingRequest(77, C.id, C.address)), 0.0)
    swim.take_outputs()

    nacks = []
    for instant in (0.39, 0.4, 0.45):
        swim.tick(instant)
        nacks.append(sent(swim.take_outputs(), Nack))

    assert [[], [(B.address, Nack(sequence=77))], []] == nacks


def test_late_answer_is_relayed_after_a_nack() -> None:
    """A nack does not consume the relay, a later ack still passes (memberlist)."""
    swim = a_swim(B, C)
    swim.handle(a_packet(B, PingRequest(77, C.id, C.address)), 0.0)
    [(_, ping)] = sent(swim.take_outputs(), Ping)
    swim.tick(0.4)

    swim.handle(a_packet(C, Ack(sequence=ping.sequence)), 0.9)

    assert [(B.address, Ack(sequence=77))] == sent(swim.take_outputs(), Ack)


def test_relay_forgets_a_request_in_the_end() -> None:
    """Relay state expires, so a very late ack is not forwarded (memberlist)."""
    swim = a_swim(B, C)
    swim.handle(a_packet(B, PingRequest(77, C.id, C.address)), 0.0)
    [(_, ping)] = sent(swim.take_outputs(), Ping)
    swim.tick(2.0)

    swim.handle(a_packet(C, Ack(sequence=ping.sequence)), 2.1)

    assert [] == [ack for _, ack in sent(swim.take_outputs(), Ack) if ack.sequence == 77]


def test_relay_ignores_a_target_it_does_not_know() -> None:
    """Nobody makes this member send packets to an address of his choice."""
    swim = a_swim(B)

    swim.handle(a_packet(B, PingRequest(77, "x#1", "victim:1")), 0.1)

    assert [] == swim.take_outputs()


@pytest.mark.parametrize(("nacks", "score"), [(2, 0), (1, 1), (0, 2)])
def test_each_missing_nack_lowers_the_trust_in_oneself(nacks: int, score: int) -> None:
    """Silent relays hint that the fault is here (Lifeguard §3.1; memberlist MissedNack)."""
    swim = a_swim(B, C, D)
    swim.view.members._probe_order = [B.id]
    _, ping = begin_probe(swim)
    ask_relays(swim)

    for relay in (C, D)[:nacks]:
        swim.handle(a_packet(relay, Nack(sequence=ping.sequence)), 1.9)
    swim.tick(2.0)

    assert (score, SUSPECT) == (swim.view.awareness.score, state_of(swim.view, B))


def test_failed_probe_without_relays_lowers_the_trust_in_oneself() -> None:
    """With nobody to ask, either side may be at fault (Lifeguard §3.1; memberlist OldProtocol)."""
    swim = a_swim(B)
    begin_probe(swim)

    swim.tick(2.0)

    assert 1 == swim.view.awareness.score


def test_answered_probe_restores_the_trust_in_oneself() -> None:
    """Each success takes one point off, and a repeated ack none (memberlist Awareness_Improved)."""
    swim = a_swim(B)
    swim.view.awareness.add(3)
    _, ping = begin_probe(swim)

    swim.handle(a_packet(B, Ack(sequence=ping.sequence), Ack(sequence=ping.sequence)), 1.1)

    assert 2 == swim.view.awareness.score


@pytest.mark.parametrize("score", [0, 1, 7])
def test_doubtful_member_probes_more_slowly_and_waits_longer(score: int) -> None:
    """Interval and timeout times score + 1 (Lifeguard §3.1; memberlist Awareness_Degraded)."""
    swim = a_swim(B, C)
    swim.view.awareness.add(score)

    begin_probe(swim)

    probe = swim._probe
    assert probe is not None
    assert (1.0 + 0.5 * (score + 1), 1.0 + (score + 1)) == (probe.late_at, probe.ends_at)
    assert probe.ends_at == swim._timers.probe_at


def test_stalled_loop_lowers_the_trust_in_oneself() -> None:
    """A member whose loop did not run is the slow one (Lifeguard §3.1)."""
    swim = a_swim(B)

    swim.handle(LoopStalled(3.0), 1.0)

    assert 1 == swim.view.awareness.score


# -- timers --------------------------------------------------------------------------------------


def test_next_deadline_is_never_late_for_a_timer() -> None:
    """Before the deadline a tick does nothing, at it something happens: no polling, no miss."""
    swim = a_swim(B, C)

    for _ in range(60):
        deadline = swim.next_deadline()
        assert deadline is not None
        swim.tick(deadline - 1e-6)
        assert [] == swim.take_outputs()
        swim.tick(deadline)
        assert deadline != swim.next_deadline()
        swim.take_outputs()


def test_gossip_timer_runs_only_while_there_is_news() -> None:
    """An idle member is not woken for nothing to say."""
    swim = a_swim()
    swim.tick(2.0)
    idle = swim.next_deadline()

    swim.view.broadcasts.put(B.id, an_update(B))
    busy = swim.next_deadline()

    assert idle is not None
    assert busy is not None
    assert 2.0 < busy <= 2.2 < idle


def test_machine_that_was_not_started_has_no_deadline() -> None:
    """Nothing is sent before the record of this member is final."""
    swim = Swim(A, a_config(), CODEC, Random(7))

    assert swim.next_deadline() is None


def test_second_exchange_follows_soon_after_the_start() -> None:
    """A second push-pull 1 to 2 s after joining closes the gap one lost update leaves."""
    swim = a_swim(B)

    swim.tick(0.99)
    before = only(swim.take_outputs(), StartExchange)
    swim.tick(2.0)

    after = only(swim.take_outputs(), StartExchange)
    assert ([], [StartExchange(B.address)]) == (before, after)


@pytest.mark.parametrize(("members", "stretch"), [(32, 1), (33, 2), (64, 2), (65, 3), (128, 3)])
def test_exchanges_are_stretched_in_large_clusters(members: int, stretch: int) -> None:
    """1 up to 32 members, one more with each doubling (memberlist TestPushPullScale)."""
    swim = a_swim(*(a_member(f"m{i}") for i in range(members - 1)))

    interval = swim._exchange_interval()

    assert 30.0 * stretch == pytest.approx(interval, rel=0.1)


def test_peers_that_are_no_members_are_tried_again_and_again() -> None:
    """Retrying the configured peers without a limit heals a split."""
    config = ClusterConfig.lan(peers=("b:1", "z:1"))
    swim = Swim(A, config, CODEC, Random(7))
    swim.view.members.put(B, 0.0)
    swim.start(0.0)

    tried = []
    for second in range(3, 22):
        swim.view.members.put(B, 0.0)
        swim._rejoin(float(second))
        tried.append(only(swim.take_outputs(), StartExchange))

    assert [[StartExchange(Address("z:1"))]] * 19 == tried


def test_dead_member_is_tried_again() -> None:
    """Both sides of a split buried each other: contact with the dead heals it (foca)."""
    swim = a_swim(a_member("b", 0, DEAD), a_member("c", 0, LEFT))

    swim._rejoin(10.0)

    assert [StartExchange(B.address)] == swim.take_outputs()


def test_full_state_of_another_member_is_merged() -> None:
    """A push-pull brings members never heard of (memberlist TestMergeState)."""
    swim = a_swim(B)

    swim.handle(Exchanged([C.to_record(), A.to_record()]), 1.0)

    assert [A, B, C] == swim.view.members.live()


# -- leaving -------------------------------------------------------------------------------------


def test_intent_to_leave_is_announced_by_a_live_member() -> None:
    """A leaving member still counts, but gets no new copies."""
    swim = a_swim(B)

    swim.announce_leaving(1.0)

    outputs = swim.take_outputs()
    announced = replace(A, incarnation=1, leaving=True)
    assert [(B.address, an_update(announced))] == sent(outputs, MemberUpdate)
    assert (ALIVE, [MembersChanged()]) == (swim.view.local.state, only(outputs, MembersChanged))


def test_farewell_stops_probing() -> None:
    """After the goodbye no timer of this member's own is left."""
    swim = a_swim(B, C)
    begin_probe(swim)

    swim.leave(1.1)

    left = an_update(a_member("a", 1, LEFT))
    assert [(B.address, left), (C.address, left)] == sent(swim.take_outputs(), MemberUpdate)
    assert swim.next_deadline() is None


# -- machines wired to each other ----------------------------------------------------------------


def everybody(mesh: Mesh, state: MemberState) -> dict[str, MemberState]:
    return dict.fromkeys(mesh.swims, state)


@pytest.mark.parametrize("count", [2, 3, 5])
def test_healthy_members_never_suspect_each_other(count: int) -> None:
    """Strong accuracy without loss: two minutes without a single accusation (SWIM §3.2)."""
    mesh = Mesh(*"abcde"[:count])

    mesh.run(120.0)

    assert [] == mesh.noted("member.suspect")
    assert [0] * count == [swim.view.awareness.score for swim in mesh.swims.values()]


def test_every_member_probes_every_other_within_two_rounds() -> None:
    """Each is probed within 2n - 1 intervals by each (SWIM §4.3, time-bounded completeness)."""
    mesh = Mesh(*"abcde")

    mesh.run(10.0)

    pings = {
        (name, output.to[0])
        for _, name, output in mesh.outputs
        if isinstance(output, SendPacket)
        for part in output.parts
        if isinstance(part, Ping)
    }
    assert {(x, y) for x in "abcde" for y in "abcde" if x != y} == pings


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_crashed_member_is_suspected_then_buried_by_all(count: int, seed: int) -> None:
    """Strong completeness: each crash is noticed by every live member (SWIM §3.2)."""
    mesh = Mesh(*"abcde"[:count], seed=seed)
    mesh.run(5.0)

    crashed = mesh.crash("b")
    mesh.run(20.0)

    assert everybody(mesh, DEAD) == mesh.states(crashed)
    assert mesh.noted("member.suspect")[0][0] < mesh.noted("member.dead")[0][0]


@pytest.mark.parametrize("seed", range(5))
def test_death_is_known_to_all_at_almost_the_same_instant(seed: int) -> None:
    """News goes out on a change, not on the next tick only: within one gossip interval."""
    mesh = Mesh(*"abcde", seed=seed)

    mesh.crash("c")
    mesh.run(25.0)

    instants = [at for at, _, _ in mesh.noted("member.dead")]
    assert 4 == len(instants)
    assert max(instants) - min(instants) <= 0.2


def test_survivors_do_not_suspect_each_other_over_a_crash() -> None:
    """One silent member discredits nobody else (Lifeguard §5)."""
    mesh = Mesh(*"abcde")

    crashed = mesh.crash("c")
    mesh.run(60.0)

    assert {crashed.id} == {member for _, _, member in mesh.noted("member.suspect")}


def test_broken_path_is_bridged_by_relays() -> None:
    """Indirect probes route around a bad path between two members (SWIM §3.1)."""
    mesh = Mesh(*"abc", streams=False)
    mesh.cut = {("a", "b"): None, ("b", "a"): None}

    mesh.run(60.0)

    assert [] == mesh.noted("member.suspect")


def test_lost_packets_are_bridged_by_streams() -> None:
    """A member reachable by stream only stays alive (memberlist TestProbeNode_FallbackTCP)."""
    mesh = Mesh("a", "b")
    mesh.isolate("b")

    mesh.run(60.0)

    assert [] == mesh.noted("member.suspect")
    assert mesh.noted("member.stream_only")


def test_suspected_member_that_lives_refutes_in_time() -> None:
    """A false suspicion is heard, refuted with a higher incarnation, and dropped (SWIM §4.2)."""
    mesh = Mesh(*"abc")
    suspected = mesh.swims["b"].view.local

    mesh.swims["a"].view.suspect(suspected, A.id, mesh.now)
    mesh.run(0.1)

    assert everybody(mesh, ALIVE) == mesh.states(suspected)
    assert 1 == mesh.swims["b"].view.local.incarnation


def test_member_cut_off_for_a_while_comes_back_with_the_same_life() -> None:
    """Buried by all and burying all, it heals by itself (memberlist never does: #222)."""
    mesh = Mesh(*"abcd", streams=False)
    mesh.isolate("d")
    mesh.run(40.0)
    split = mesh.states(mesh.swims["d"].view.local)

    mesh.cut.clear()
    mesh.run(40.0)

    assert {"a": DEAD, "b": DEAD, "c": DEAD, "d": ALIVE} == split
    for swim in mesh.swims.values():
        assert everybody(mesh, ALIVE) == mesh.states(swim.view.local)


def test_leave_is_known_to_all_at_once_and_never_suspected() -> None:
    """A graceful leave costs no detection time (memberlist TestMemberlist_Leave)."""
    mesh = Mesh(*"abcd")
    mesh.run(5.0)

    mesh.swims["b"].leave(mesh.now)
    mesh.run(0.0)
    left = mesh.crash("b")
    mesh.run(30.0)

    assert everybody(mesh, LEFT) == mesh.states(left)
    assert ([], []) == (mesh.noted("member.suspect"), mesh.noted("member.dead"))


def test_restarted_member_replaces_its_old_life_everywhere() -> None:
    """A new generation at the same address ends the old one without a timeout."""
    mesh = Mesh(*"abc")
    old = mesh.crash("b")

    reborn: Member = a_member("b", generation=2, seniority=9)
    swim = Swim(reborn, a_config(), CODEC, Random(3))
    swim.view.members.put(a_member("a"), 0.0)
    mesh.add("b", swim)
    swim.view.announce(mesh.now)
    mesh.run(5.0)

    assert everybody(mesh, ALIVE) == mesh.states(reborn)
    assert (DEAD, DEAD) == (mesh.states(old)["a"], mesh.states(old)["c"])


def test_same_seed_gives_the_same_history() -> None:
    """A machine is a function of its seed and its events: any failure can be replayed."""
    histories = []
    for _ in range(2):
        mesh = Mesh(*"abcde", seed=11)
        mesh.crash("e")
        mesh.run(20.0)
        histories.append(mesh.outputs)

    assert histories[0] == histories[1]
