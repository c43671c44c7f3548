"""A founder that stalls while responses arrive accounts for the elapsed time."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any, cast

import pytest

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.members import Member
from cache.cluster.raft.directory import MemberDirectory
from cache.cluster.raft.founder import RESERVED_FOR, Founder
from cache.cluster.raft.founding import NO_GROUP, OfferVerdict
from cache.cluster.raft.hosted_group import HostContext, HostedGroup
from cache.cluster.raft.messages import (
    Enlisted,
    GroupId,
    GroupView,
    OfferGroup,
    OfferReply,
    ReplicaId,
    ReserveMember,
)
from cache.consistent.machine import ConsistentMachine
from cache.runtime.clock import FrozenClock
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

MEMBERS = [Member(id=MemberId(f"m{n}#1"), address=Address(f"127.0.0.1:{n + 1}")) for n in range(3)]


class Willing:
    """Three members that agree to everything; answers to reservations take some seconds to be read."""

    timeout = 1.0
    me = MEMBERS[0].id

    def __init__(self, clock: FrozenClock, seconds: float) -> None:
        self._clock = clock
        self._seconds = seconds
        self.offered: list[MemberId] = []
        self.released: list[MemberId] = []

    def eligible_voters(self) -> list[Member]:
        return MEMBERS

    def live(self) -> dict[str, Member]:
        return {member.id: member for member in MEMBERS}

    async def request(self, member: Member, question: Any) -> Any:  # Any: messages
        match question:
            case ReserveMember(seconds=0.0):
                self.released.append(member.id)
                return Enlisted("")
            case ReserveMember():
                return Enlisted(f"{member.name}/log")
            case OfferGroup():
                self.offered.append(member.id)
                return OfferReply(OfferVerdict.ACCEPTED)
            case _:
                return GroupView(NO_GROUP, False, 3, 0, "", 0, [], [])

    async def request_all(
        self, members: Iterable[Member], request: object, kind: type
    ) -> dict[MemberId, object]:
        answers = {one.id: await self.request(one, request) for one in members if one.id != self.me}
        if any(isinstance(answer, Enlisted) for answer in answers.values()):
            self._clock.advance(self._seconds)
        return answers


async def found(seconds: float) -> Willing:
    """Found a group; return what the others were told."""
    clock, config = FrozenClock(), ConsistentConfig.local()
    directory = Willing(clock, seconds)
    around = HostContext(
        has_disk=False,
        member_name="m0",
        store=lambda: "00000000",
        config=config,
        clock=clock,
        rng=Random(1),
        scope=Scope("test"),
        make_machine=ConsistentMachine,
        send=lambda uuid, to, message: None,
        wake=lambda name: None,
        on_elected=lambda group: None,
    )

    async def accept(
        hosted: HostedGroup, uuid: bytes, replica: str, voters: tuple[ReplicaId, ...]
    ) -> OfferVerdict:
        return hosted.consider_offer(uuid, replica)

    counter = Metrics().counter("foundings")
    founder = Founder(config, cast(MemberDirectory, directory), clock, Random(2), accept, counter)
    await founder.found(HostedGroup(GroupId("main"), around))
    return directory


async def test_a_founder_that_is_answered_in_time_offers_its_group() -> None:
    """To all others."""
    directory = await found(0.5)

    assert [MEMBERS[1].id, MEMBERS[2].id] == directory.offered
    assert [] == directory.released


@pytest.mark.parametrize("times", [RESERVED_FOR / 2, RESERVED_FOR, 100.0])
async def test_a_founder_that_stood_still_gives_the_places_back(times: float) -> None:
    """Another one may have been there meanwhile, and hold some of them."""
    directory = await found(times * Willing.timeout)

    assert [] == directory.offered
    assert [MEMBERS[1].id, MEMBERS[2].id] == directory.released
