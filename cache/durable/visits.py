"""`VisitedWork`: the dashboard's way to durable work, from a process that executes none."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Self

from cache.cluster.config import ClusterConfig
from cache.durable.app import App
from cache.durable.locations.host import OnHost
from cache.ports.http.work.board import Board
from cache.runtime.shared_call import SharedCall

# Any: JSON values, in this whole module.


class VisitedWork:
    """A `WorkSource` whose app runs, but not as a worker, from the first request until `close`."""

    def __init__(self, app: App, *, shows_values: bool = False) -> None:
        self._app = app
        self._board = Board(app._session.running, shows_values=shows_values)
        self._starts = SharedCall(self._start)

    @classmethod
    def on_host(cls, config: ClusterConfig, *, shows_values: bool = False) -> Self:
        """Return the work of the siblings of `config`, in whichever `data_dir` their `App` has."""
        app = App("local://")
        app._session.location = replace(OnHost.of(config, None), follows_record=True)
        return cls(app, shows_values=shows_values)

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """See `WorkSource.read`."""
        await self._starts.result()
        return await self._board.read(name, query)

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        await self._starts.result()
        return await self._board.change(action, body)

    async def close(self) -> None:
        """Disconnect. Idempotent."""
        await self._app.close()

    async def _start(self) -> None:
        if self._app._session.client is None:  # This fails until a worker has created the database.
            await self._app.start(worker=False, create=False)
