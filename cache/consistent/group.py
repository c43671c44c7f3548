"""`Group`: the interface between the consistent structures and their replication.

Its implementations hide Raft or the shared log, sessions, retries and the search for a leader.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

EVERY_SESSION: Final = 0
"""Reported in place of a session number when the group was given up. The next group restarts the numbers."""


class Group(Protocol):
    """Sends this node's commands and queries to one replicated group.

    A call raises a `RejectedError` if nothing was applied: `NoQuorumError` by the deadline, or
    `SessionLostError` if this node's session is over. It raises `IndeterminateError` if it may be applied,
    and `ClosedError` on a closed node. An abandoned command is never applied *after* a later command of the
    same caller returned, unless an even earlier command of this node still awaits its response.
    """

    name: str
    """The group's name, for error messages."""

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        """Apply a command once, in this node's session; return the state machine's response.

        Args:
            data: the encoded command.
            deadline: an instant of `clock.monotonic()`; None is `operation_timeout` from now.
        """
        ...

    async def query(
        self,
        data: bytes,
        *,
        wait: float = 0.0,
        lease: bool = False,
        is_watch: bool = False,
        deadline: float | None = None,
    ) -> bytes | None:
        """Query the state machine after a read barrier; return its response.

        Args:
            data: the encoded query.
            wait: seconds to long-poll for a response before returning None.
            lease: lets the leader rely on its lease. That saves a round of messages, and is correct while no
                clock is off by more than `RaftConfig.clock_drift_max`.
            is_watch: the caller repeats the query after None, and yields to others when many long-poll.
            deadline: an instant of `clock.monotonic()`, not counting `wait`; None is `operation_timeout`
                from now.
        """
        ...

    async def session(self, user: object = None, *, close_dead: bool = False) -> int:
        """Return this node's session number. Open the session if needed; keep it until `user` releases it.

        Args:
            user: identifies the caller to `release_session`.
            close_dead: first close the sessions of processes that are known to be dead.
        """
        ...

    def release_session(self, user: object = None) -> None:
        """Stop keeping the session alive for `user`. It stays open while another user needs it."""
        ...

    def session_ends_at(self, session: int) -> float:
        """Return the instant until which a session is certainly alive. Any thread may call this."""
        ...

    def on_session_lost(self, hook: Callable[[int], None]) -> Callable[[], None]:
        """Call `hook` with the number of each lost session; return a function that removes the hook.

        The hook runs at most `session_ttl` after this node *sent* its last confirmed command or keep-alive.
        That is before the group can expire the session, if both clocks run at similar rates. The hook also
        runs when the node closes, before it closes its session. A reported number is not used again until
        `EVERY_SESSION` is reported.
        """
        ...
