"""Decides when a starting node stops searching for a cluster, and forms one. No I/O.

In each round, the node requests to join through all of its targets. It forms a cluster in three cases:

* All targets refuse the connection.
* The others are searching too, and it has the lowest rank in two consecutive rounds. A node that knows a
  cluster has joined it by the second round.
* Its timeout has passed, and there is no sign of a running member.

A node that knows no other peer first waits for a member to contact it. One that a member keeps contacting
forms no cluster, even if it cannot reach that member.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Final

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import Looking
from cache.cluster.net.messages import Reply
from cache.errors import CacheError

PRIORITY_PREFIX: Final = " "
"""Precedes the id of a node that waits to be found, so that its rank is lower than every plain id."""

CALLERS_MAX: Final = 16
"""Maximum number of contacting members through which a node tries to join."""

CONTACT_SECONDS: Final = 6.0
"""Seconds for which a contact shows that the caller runs. A slow member redials within that time."""

Round = Mapping[Address, Reply | CacheError]
"""Each target's response to a join request."""


class SearchStep(Enum):
    """A node's action after a round in which no member admitted it."""

    REPEAT = auto()
    AWAIT_CONTACT = auto()
    """Repeat the round, because a member may yet contact this node."""
    FORM_ALONE = auto()
    FORM_FIRST = auto()
    TIME_OUT = auto()
    """Form a cluster, unless a response shows a running member."""
    FAIL = auto()
    """Fail the start. `ClusterSearch.failure` gives the reason."""


class ClusterSearch:
    """The state of one node's search: its rank, its callers and its last round."""

    def __init__(self, member: MemberId, address: Address) -> None:
        self._member = member
        self.rank: str = member
        """The searching node with the lowest rank forms the cluster."""
        self.own_addresses = {address}
        """The addresses and names under which this node has reached itself."""
        self.failure = ""
        """The reason for `SearchStep.FAIL`, and its remedy."""
        self._callers: dict[Address, float] = {}
        """The members that have contacted this node, with the instant of each one's latest contact."""
        self._unreached_at: dict[Address, float] = {}
        """The end of the first round in which each caller did not respond."""
        self._has_new_caller = self._was_first = False

    def restart(self) -> None:
        """Discard the result of the previous round."""
        self._was_first = False

    def note_caller(self, address: Address, now: float) -> None:
        """Record a running member's contact. This node may not list it, or may fail to resolve its name."""
        is_new = address not in self._callers
        if is_new and len(self._callers) >= CALLERS_MAX:
            oldest = min(self._callers, key=self._callers.__getitem__)
            if now < self._callers[oldest] + CONTACT_SECONDS:
                return
            del self._callers[oldest]
            self._unreached_at.pop(oldest, None)
        self._callers[address] = now
        self._has_new_caller |= is_new

    def note_response(self, target: Address, response: Reply) -> None:
        """Record that `target` has responded. It is an own address if this node has sent the response."""
        self._unreached_at.pop(target, None)
        if isinstance(response, Looking) and response.member == self.rank:
            self.own_addresses.add(target)

    def take_priority(self) -> None:
        """Make other searching nodes wait for this one."""
        self.rank = PRIORITY_PREFIX + self._member

    def begin_round(self, peers: Sequence[Address]) -> list[Address]:
        """Return the targets of the next round."""
        self._has_new_caller = False
        return list(dict.fromkeys((*peers, *self._callers)))

    def end_round(
        self,
        responses: Round,
        refused: Collection[Address],
        *,
        now: float,
        overdue: float,
        awaits_contact: bool,
    ) -> SearchStep:
        """Return the next step.

        Args:
            responses: the round's responses, of which none is a member list.
            refused: the addresses that have refused the connection.
            now: the instant, on the clock of `note_caller`.
            overdue: seconds since the timeout, or a negative number before it.
            awaits_contact: whether this node must still wait for a member to contact it.
        """
        was_first, self._was_first = self._was_first, False
        if self._has_new_caller:
            return SearchStep.REPEAT
        failed = [target for target, one in responses.items() if not isinstance(one, Looking)]
        silent = [target for target in failed if target not in refused]
        if running := [
            one for one in failed if now < self._callers.get(one, -math.inf) + CONTACT_SECONDS
        ]:
            return self._step_for_unreached({one: responses[one] for one in running}, now, overdue)
        ranks = [one.member for one in responses.values() if isinstance(one, Looking)]
        lowest = min(ranks, default=self.rank)
        is_first = not silent and self.rank <= lowest
        if is_first and awaits_contact:
            return SearchStep.AWAIT_CONTACT
        self._was_first = is_first
        if not silent and not ranks:
            return SearchStep.FORM_ALONE
        if is_first and was_first:
            return SearchStep.FORM_FIRST
        must_yield = lowest < self.rank and lowest.startswith(PRIORITY_PREFIX)
        return SearchStep.TIME_OUT if overdue >= 0 and not must_yield else SearchStep.REPEAT

    def _step_for_unreached(self, errors: Round, now: float, overdue: float) -> SearchStep:
        """Fail only for a caller that has called again since its error. Another one may just have stopped."""
        for caller, error in errors.items():
            if self._unreached_at.setdefault(caller, now) < self._callers[caller] and overdue >= 0:
                self.failure = (
                    f"the member at {caller} contacts this one, but cannot be reached: {error}. Check this"
                    " host's DNS, both firewalls, and that member's `advertise`"
                )
                return SearchStep.FAIL
        return SearchStep.REPEAT
