"""`MemberBoard`: the dashboard's page on jobs in a member, which has none of the application's code."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from cache.cluster.work_link import WorkLink
from cache.durable.app import App
from cache.durable.board import Board
from cache.durable.databases.raft.location import OnCluster
from cache.errors import ClosedError
from cache.runtime.scope import Scope

# Any: JSON values.


class MemberBoard:
    """The `WorkSource` of the application `name`. Its app runs from the first request on, in `scope`."""

    def __init__(self, link: WorkLink, name: str, scope: Scope) -> None:
        self._app, self._scope = App("local://"), scope
        self._app._session.location = OnCluster(link, name)
        self._board = Board(self._app._session)
        self._is_started = False

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """See `WorkSource.read`."""
        return await (await self._running()).read(name, query)

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        return await (await self._running()).change(action, body)

    async def _running(self) -> Board:
        if self._scope.is_closed:
            raise ClosedError("this member is closing")
        if not self._is_started:
            await self._app.start(worker=False)  # It does not wait, because its node runs here.
            self._is_started = True
            self._scope.spawn(self._close_with_scope(), name="jobs.board")
        return self._board

    async def _close_with_scope(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await self._app.close()
