"""How a member leaves: it drains, or it resigns and keeps its partitions for its return."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from cache.cluster.placement.messages import Wish
from cache.errors import NoQuorumError

if TYPE_CHECKING:
    from cache.cluster.hosting.services import Services

SESSIONS_TIMEOUT: Final = 1.0
"""Seconds for closing the consensus sessions. A session that stays open expires by itself."""

LOOK_INTERVAL: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainReceipt:
    """The result of a graceful shutdown."""

    complete: bool
    """Whether every key held here is on other members, or stays in a store that outlives this one."""
    partitions: int
    """Partitions held here when the drain began."""
    keys: int
    """Entries held here when the drain began."""
    seconds: float
    """The duration of the drain."""
    remaining: int
    """Partitions that no other member has taken (0 when all have moved)."""
    voting: int = 0
    """Groups with state in memory in which this member still had a vote (0 when complete)."""


def require_quorum_without(services: Services) -> None:
    """Raise `NoQuorumError` if the members that stay could not serve after this one's drain."""
    placement, membership = services.placement, services.membership
    table, listing = placement.table, membership.listing()
    staying = {one.id for one in membership.members() if one.holds_data and not one.leaving}
    staying.discard(placement.member)
    if not (staying and listing.is_complete) or placement.lease_state.refusal is not None:
        return
    pinned = [one for one in table.voters if not set(one.addresses).isdisjoint(listing.peers)]
    voters = [one for one in table.voters if one.member in staying]
    gone = [one for one in pinned if one.member not in staying and one.member != placement.member]
    # This member's own vote stays, too.
    if gone and len(voters) < len(gone) + 1:
        names = ", ".join(one.addresses[0] for one in gone)
        raise NoQuorumError(
            f"a drain of {services.context.address} would leave {len(voters)} of"
            f" {len(voters) + len(gone) + 1} voters, which cannot serve; first start {names}, or remove"
            " that from `peers` on all hosts, or run `cache forget` for it"
        )


async def leave(services: Services, wish: Wish) -> DrainReceipt:
    """Have the cluster go on without this member, within `leave_timeout`, and stop gossiping."""
    placement, membership, clock = (
        services.placement,
        services.membership,
        services.context.environment.clock,
    )
    began_at, me = clock.monotonic(), placement.member
    deadline = began_at + services.context.config.leave_timeout
    held, keys = len(placement.table.held_by(me)), services.inspection.stats().entries

    async def wait_while(holds: Callable[[], bool]) -> None:
        while holds() and clock.monotonic() < deadline:  # noqa: ASYNC110  # Three services decide it.
            await asyncio.sleep(LOOK_INTERVAL)

    services.keep_placing()
    await services.maps.close()
    await wait_while(lambda: wish == "resign" and _has_sole_copy(services))
    if wish == "drain":
        membership.announce_leaving()
    placement.leave(wish)
    await wait_while(lambda: _is_awaited(services))
    remaining = 0 if placement.has_left else len(placement.table.held_by(me))
    voting = len(services.consensus.voting(with_state=True))
    await services.ports.finish()
    await services.consensus.close_sessions(SESSIONS_TIMEOUT)
    await services.context.rpc.until_replies_are_sent(deadline)
    await services.context.finder.withdraw()
    placement.stop()  # The others take its word that it has ended.
    await membership.leave()
    is_safe = not remaining or not keys or services.context.member_store.is_kept
    return DrainReceipt(
        complete=is_safe and not voting,
        partitions=held,
        keys=keys,
        seconds=clock.monotonic() - began_at,
        remaining=remaining,
        voting=voting,
    )


def _has_sole_copy(services: Services) -> bool:
    """Return whether a partition has no other replica in sync yet, but is about to get one."""
    table, me = services.placement.table, services.placement.member
    return any(
        row.replicas == (me,) and table.present.keys() & row.joining
        for row in set(table.assignments)
    )


def _is_awaited(services: Services) -> bool:
    """Return whether a member that stays has yet to take over partitions or votes."""
    placement, me = services.placement, services.placement.member
    staying = [one for one in services.membership.members() if one.id != me and not one.leaving]
    if placement.lease_state.refusal is not None:
        return False
    if not staying:
        joiners = services.membership.joiners()
        return placement.wish == "drain" and any(
            services.membership.member(one) is None for one in joiners
        )
    if placement.wish == "drain" and services.consensus.voting():
        return True
    is_unseated = any(one.holds_data and one.id not in placement.table.present for one in staying)
    return not placement.has_left and (
        not placement.is_last or (is_unseated and placement.wish == "drain")
    )
