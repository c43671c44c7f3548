"""`MemberBoard`: the dashboard's page on jobs in a member, which has none of the application's code."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from cache.cluster.raft.relay_messages import Attend
from cache.database.client import DatabaseClient
from cache.database.config import AppConfig
from cache.database.raft.database import MemberAccess, RaftDatabase
from cache.errors import ClosedError
from cache.ports.http.work.board import Board
from cache.runtime.scope import Scope

# Any: JSON values.


class MemberBoard:
    """The `WorkSource` of the application `name`. Its client runs from the first request on, in `scope`."""

    def __init__(self, link: MemberAccess, name: str, scope: Scope) -> None:
        self._link, self._name, self._scope = link, name, scope
        self._board: Board | None = None

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """See `WorkSource.read`."""
        return await (await self._running()).read(name, query)

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        return await (await self._running()).change(action, body)

    async def _running(self) -> Board:
        if self._scope.is_closed:
            raise ClosedError("this member is closing")
        if self._board is None:
            link, name, config = self._link, self._name, AppConfig()
            address = await link.attend(
                Attend(name, ""), 0.0
            )  # The member is here, so it never waits.
            client = DatabaseClient(
                RaftDatabase(link, name, address, config.raft_bytes_max), config
            )
            self._board = Board(lambda: client)
            self._scope.spawn(_close_with_scope(client), name="jobs.board")
        return self._board


async def _close_with_scope(client: DatabaseClient) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await client.close()
