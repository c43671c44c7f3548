"""The maps of one member or client. Handles with the same name share loads, statistics and near cache."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from cache.cluster.maps.caller import DistributedMap
from cache.cluster.near.caller import NearReader
from cache.cluster.near.settings import NearCache
from cache.cluster.replication.owned_reads import Counts
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.router import Router
from cache.cluster.routing.state import MapState
from cache.errors import ConfigError
from cache.keys import Ttl, plain_text
from cache.serializers import Serializer
from cache.store.policies import HIDDEN

MAP_NAME_MAX: Final = 128

RECENT_MAX: Final = 1024
"""Number of most recently opened maps whose statistics outlive their handles."""


class OpenMaps:
    """Creates map handles."""

    def __init__(self, router: Router, near: NearReader) -> None:
        self.router = router
        self.near = near
        self._states: WeakValueDictionary[str, MapState] = WeakValueDictionary()
        self._recent: OrderedDict[str, MapState] = OrderedDict()
        self._client_accesses: WeakSet[MapAccess] = WeakSet()

    def open(
        self, name: str, *, ttl: Ttl, serializer: Serializer | None, near_cache: NearCache | None
    ) -> DistributedMap[Any]:  # Any: the caller says what it stores
        """Return a handle of the map `name`; see `Node.map`.

        Raises:
            ConfigError: the name is empty, too long, reserved or invalid, or `near_cache` cannot be used.
        """
        if not isinstance(name, str) or not 1 <= len(name) <= MAP_NAME_MAX:
            raise ConfigError(f"map name {name!r}: must be 1 to {MAP_NAME_MAX} characters")
        if name.encode(errors="replace").decode() != name:  # It would spoil every report on maps.
            raise ConfigError(f"map name {name!r}: is not valid text, so UTF-8 cannot encode it")
        if name.startswith(HIDDEN):
            raise ConfigError(f"map name {name!r}: names that begin with NUL are reserved")
        name = plain_text(name)
        state = self._state_of(name)
        access = MapAccess(
            name,
            self.router,
            ttl=ttl,
            serializer=serializer,
            near=None if near_cache is None else self.near.open(name, near_cache),
        )
        if not self.router.site.member:
            self._client_accesses.add(access)
        return DistributedMap(access, state)

    def counts(self) -> dict[str, Counts]:
        """Return the operation counts of the maps that this process uses, by name."""
        return {name: state.counts for name, state in self._states.items()}

    def set_read_through(self, names: list[str]) -> None:
        """Change which maps of a client load from a store, including the open ones."""
        self.router.read_through = names
        for access in self._client_accesses:
            access.is_loaded = access.name in names

    def _state_of(self, name: str) -> MapState:
        """Return the state that the handles of a map share, and discard that of unused maps."""
        state = self._states.get(name)
        if state is None:
            state = self._states[name] = MapState(name)
        self._recent[name] = state
        self._recent.move_to_end(name)
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)
            self.router.site.recent.keep(self._states)
            self.near.entries.keep(self._states)
        return state

    def stop(self) -> None:
        """Reject all further operations, and empty the near cache."""
        self.router.close()
        self.near.close()

    async def close(self) -> None:
        """Stop, and cancel the running loads."""
        self.stop()
        for state in list(self._states.values()):
            await state.flights.close()
