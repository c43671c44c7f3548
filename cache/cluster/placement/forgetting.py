"""How an operator gives up a member that is gone for good, so that the others need its vote no more."""

from __future__ import annotations

import asyncio
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.placement.messages import RenewLease
from cache.cluster.placement.service import Placement
from cache.errors import CacheError, ConfigError, RejectedError

LOOK_INTERVAL: Final = 0.02

PATIENCE_LEASES: Final = 7
"""The leases for which the call waits for the rounds that follow. Each may wait for silent members."""


class Forgetting:
    """One member's side of `Node.forget`."""

    def __init__(
        self, placement: Placement, membership: MembershipService, rpc: RpcEndpoint
    ) -> None:
        self._placement = placement
        self._membership = membership
        self._rpc = rpc

    async def forget(self, given: str, *, keep_entries: bool) -> None:
        """See `Node.forget`."""
        placement, clock, address = self._placement, self._placement.clock, Address(given)
        awaited = (placement.lease_state.refusal or "").replace(",", " ").split()
        if address not in (known := self._known_addresses()) and address not in awaited:
            raise ConfigError(
                f"{address} is neither a voter nor in `peers`, so nobody waits for it; name one of"
                f" {', '.join(sorted(known))}"
            )
        if await self._responds(address):
            raise RejectedError(
                f"{address} responds, so it is not forgotten; stop it first, or remove it by `cache drain`"
            )
        listing = self._membership.listing()
        if placement.lease_state.stored is None and not (listing.is_complete or listing.has_source):
            raise RejectedError(
                f"this member knows its cluster only through `peers`, so without {address} it would serve"
                " beside it; ask a member that has served, or restart this one with the address of a running"
                " member in `peers`"
            )
        began_at = clock.monotonic()
        deadline = began_at + PATIENCE_LEASES * placement.timing.lease
        placement.forget(address, keep_entries=keep_entries)
        while address in placement.forgotten and clock.monotonic() < deadline:
            if placement.lease_state.refused_at > began_at:
                return  # The side waits for others, too.
            await asyncio.sleep(LOOK_INTERVAL)

    def _known_addresses(self) -> set[Address]:
        table, listing = self._placement.lease_state.stored, self._membership.listing()
        known = {*listing.peers, *listing.answer, self._membership.local().address}
        if table is not None:
            voters = (voter for one in (table.voters, *table.previous) for voter in one)
            known.update(address for voter in voters for address in voter.addresses)
            known.update(entry.address for entry in table.member_entries)
        return known

    async def _responds(self, address: Address) -> bool:
        timeout = self._placement.timing.lease
        try:
            await self._rpc.call(address, RenewLease(0), timeout=timeout, anybody=True)
        except CacheError:
            return False
        return True
