"""The maps of one member or client: handles of the same name share flights, counts and near copies."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final
from weakref import WeakValueDictionary

from cache.cluster.config.maps import HIDDEN
from cache.cluster.maps.map import DistributedMap
from cache.cluster.near.caller import NearReader
from cache.cluster.near.settings import NearCache
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.router import Router
from cache.cluster.routing.state import MapState
from cache.errors import ConfigError
from cache.keys import Ttl
from cache.serializers import Serializer

MAP_NAME_MAX: Final = 128

RECENT_MAX: Final = 1024
"""Maps whose statistics are kept while they have no handle: those that were opened last."""


class OpenMaps:
    """Makes handles of maps."""

    def __init__(self, router: Router, near: NearReader) -> None:
        self.router = router
        self.near = near
        self._states: WeakValueDictionary[str, MapState] = WeakValueDictionary()
        self._recent: OrderedDict[str, MapState] = OrderedDict()

    def open(
        self, name: str, *, ttl: Ttl, serializer: Serializer | None, near_cache: NearCache | None
    ) -> DistributedMap[Any]:  # Any: the caller says what it stores
        """Return a handle of the map of that name; see `Node.map`.

        Raises:
            ConfigError: the name is empty or too long, or `near_cache` cannot be had.
        """
        if not isinstance(name, str) or not 1 <= len(name) <= MAP_NAME_MAX:
            raise ConfigError(f"map name {name!r}: must be 1 to {MAP_NAME_MAX} characters")
        if name.startswith(HIDDEN):
            raise ConfigError(f"map name {name!r}: names that begin with NUL are the library's")
        state = self._state_of(name)
        access = MapAccess(
            name,
            self.router,
            ttl=ttl,
            serializer=serializer,
            near=None if near_cache is None else self.near.open(name, near_cache),
        )
        return DistributedMap(access, state)

    def _state_of(self, name: str) -> MapState:
        """Return what the handles of a map share; forget maps that are not used any more."""
        state = self._states.get(name)
        if state is None:
            state = self._states[name] = MapState()
        self._recent[name] = state
        self._recent.move_to_end(name)
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)
            self.router.site.recent.keep(self._states)
            self.near.copies.keep(self._states)
        return state

    def stop(self) -> None:
        """Refuse every further operation, and give up near copies."""
        self.router.close()
        self.near.close()

    async def close(self) -> None:
        """Stop, and end the loads that run."""
        self.stop()
        for state in list(self._states.values()):
            await state.flights.close()
