"""`Groups`: the commands that arrive in one turn of the event loop share a transaction.

A commit, and in a cluster a round trip, costs as much as several commands. Commands of different connections
are concurrent, so any order is right, and each connection's own stay in theirs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import CoroutineType
from typing import Final

from cache.ports.redis.client import RedisClient
from cache.ports.redis.dispatch import Doubt, FirstReplies, begin, failure, is_read
from cache.ports.redis.running import Commands, run_encoded
from cache.runtime.scope import Scope

COMMANDS_MAX: Final = 1024
BYTES_MAX: Final = 1 << 20
"""The size at which a group takes no further connection."""

OnReplies = Callable[[FirstReplies | Doubt], None]


class _Group:
    def __init__(self, client: RedisClient) -> None:
        self.client = client
        """Any of its clients. They have one database and one protocol."""
        self.commands: Commands = []
        self.size_bytes = 0
        self.members: list[tuple[Commands, OnReplies]] = []


class Groups:
    """The groups of one port that have not begun."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._open: dict[tuple[int, int], _Group] = {}

    def join(
        self, client: RedisClient, commands: Commands, size: int, on_replies: OnReplies
    ) -> None:
        """Run commands in the next turn. The client must run nothing else until `on_replies`."""
        kind = client.database, client.protocol
        if (group := self._open.get(kind)) is None:
            group = self._open[kind] = _Group(client)
            asyncio.get_running_loop().call_soon(self._begin, kind, group)
        group.commands += commands
        group.size_bytes += size
        group.members.append((commands, on_replies))
        if len(group.commands) >= COMMANDS_MAX or group.size_bytes >= BYTES_MAX:
            del self._open[kind]

    def _begin(self, kind: tuple[int, int], group: _Group) -> None:
        if self._open.get(kind) is group:
            del self._open[kind]
        if self._scope.is_closed:
            return
        outcome = begin(group.client, _run(group))
        if isinstance(outcome, CoroutineType):

            async def finish() -> None:
                _deliver(group, await outcome)

            self._scope.spawn(finish(), name="group").add_done_callback(lambda _: outcome.close())
        else:
            _deliver(group, outcome)


async def _run(group: _Group) -> FirstReplies | Doubt:
    try:
        outcome = await run_encoded(group.client, group.commands, is_pipeline=True)
    except Exception as error:  # noqa: BLE001  # Each command then runs alone, and reports its own.
        return (
            reply
            if isinstance(reply := failure(error), Doubt)
            else FirstReplies([], is_refused=True)
        )
    assert outcome is not None, "no key is watched"
    return FirstReplies(outcome.replies)


def _deliver(group: _Group, outcome: object) -> None:
    first = 0
    for commands, on_replies in group.members:
        if isinstance(outcome, Doubt):
            is_harmless = all(map(is_read, commands))
            on_replies(FirstReplies([], is_refused=True) if is_harmless else outcome)
        elif isinstance(outcome, FirstReplies):
            own = outcome.replies[first : (first := first + len(commands))]
            on_replies(FirstReplies(own, outcome.is_refused))
