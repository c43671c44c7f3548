"""Decides when a starting node stops searching for a cluster, and forms one. No I/O.

In each round, the node requests to join through all of its targets. It forms a cluster in three cases:

* All targets refuse the connection.
* The others are searching too, and it has the lowest rank in two consecutive rounds. A node that knows a
  cluster has joined it by the second round.
* Its timeout has passed, and there is no sign of a running member.

A node that knows no other peer first waits for a member to contact it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Final

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import Looking
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError

PRIORITY_PREFIX: Final = " "
"""Precedes the id of a node that waits to be found, so that its rank is lower than every plain id."""

CALLERS_MAX: Final = 16
"""Callers that become targets. One that responds is enough."""

CONTACT_SECONDS: Final = 6.0
"""Seconds for which a contact shows that the caller runs. A slow member redials within that time."""

Round = Mapping[Address, Reply | CacheError]
"""Each target's response to a join request."""


class Step(Enum):
    """A node's action after a round in which no member admitted it."""

    REPEAT = auto()
    AWAIT_CONTACT = auto()
    """Repeat the round, and start the wait for a contact unless it is running."""
    FORM_ALONE = auto()
    FORM_FIRST = auto()
    GIVE_UP = auto()


class Search:
    """The state of one node's search: its rank, its callers and its last round."""

    def __init__(self, member: MemberId, address: Address) -> None:
        self._member = member
        self.rank: str = member
        """The searching node with the lowest rank forms the cluster."""
        self.own_addresses = {address}
        """The addresses and names under which this node has reached itself."""
        self._callers: dict[Address, None] = {}
        """The members that have contacted this node."""
        self._unreached: dict[Address, float] = {}
        """The callers that did not respond in the last round, and when each has called since it failed."""
        self._has_new_caller = self._was_first = False

    def restart(self) -> None:
        """Discard the result of the previous round."""
        self._was_first = False

    def note_caller(self, address: Address, now: float) -> None:
        """Record a running member's contact. This node may not list it, or may fail to resolve its name."""
        if address in self._unreached:
            self._unreached[address] = now
        elif address not in self._callers and len(self._callers) < CALLERS_MAX:
            self._callers[address], self._has_new_caller = None, True

    def note_response(self, target: Address, response: Reply) -> None:
        """Record `target` as an own address if this node has sent the response."""
        if response == Looking(member=self.rank):
            self.own_addresses.add(target)

    def take_priority(self) -> None:
        """Make other searching nodes wait for this one."""
        self.rank = PRIORITY_PREFIX + self._member

    def begin_round(self, peers: Sequence[Address]) -> list[Address]:
        """Return the targets of the next round."""
        self._has_new_caller = False
        return list(dict.fromkeys((*peers, *self._callers)))

    def end_round(
        self, responses: Round, refused: Collection[Address], *, awaits_contact: bool, is_late: bool
    ) -> Step:
        """Return the next step.

        Args:
            responses: the round's responses, of which none is a member list.
            refused: the addresses that have refused the connection.
            awaits_contact: whether this node knows no other peer, and has not finished its wait.
            is_late: whether the timeout has passed.
        """
        if self._has_new_caller:
            return Step.REPEAT
        ranks = [one.member for one in responses.values() if isinstance(one, Looking)]
        silent = [
            target
            for target, one in responses.items()
            if not isinstance(one, Looking) and target not in refused
        ]
        self._unreached = {
            one: self._unreached.get(one, -math.inf) for one in silent if one in self._callers
        }
        lowest = min(ranks, default=self.rank)
        is_first = not silent and self.rank <= lowest
        if is_first and awaits_contact:
            return Step.AWAIT_CONTACT
        if not silent and not ranks:
            return Step.FORM_ALONE
        if is_first and self._was_first:
            return Step.FORM_FIRST
        self._was_first = is_first
        must_yield = lowest < self.rank and lowest.startswith(PRIORITY_PREFIX)
        return Step.GIVE_UP if is_late and not must_yield else Step.REPEAT

    def unreachable_callers(self, now: float) -> list[Address]:
        """Return the members that still contact this node, although it cannot reach them."""
        return [one for one, at in self._unreached.items() if now < at + CONTACT_SECONDS]
