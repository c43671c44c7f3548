"""`SharedOpening`: the base of `Host` and `Worker`, whose entries stay on the host when they close."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from cache.backends.maps import Maps, run_setup
from cache.cluster.config import ClusterConfig
from cache.features.opening import Opening

MakeNode = Callable[[Any], Any]
"""Takes a `Host` or a `Worker`, and returns the `Node` that stands for it."""


class SharedOpening(Opening):
    """Makes its node on first use, because most programs want only one map."""

    config: ClusterConfig
    maps: Maps
    has_node = True

    def __init__(self, config: ClusterConfig, make_node: MakeNode) -> None:
        self.config = config
        self._make_node, self._node = make_node, None
        self._releases: list[Callable[[], Awaitable[None]]] = []
        self._is_set_up = False

    @property
    def node(self) -> Any:  # Any: a `Node`
        """The host as a member."""
        self.require_open()
        if self._node is None:
            self._node = self._make_node(self)
        return self._node

    def at_close(self, release: Callable[[], Awaitable[None]]) -> None:
        """Have `release` awaited first at each `close`."""
        self._releases.append(release)

    def _set_up(self) -> None:
        """Call `config.setup`, unless that has succeeded. It may make calls itself."""
        if self.config.setup is not None and not self._is_set_up:
            self._is_set_up = True
            try:
                run_setup(self.config.setup, self.node)
            except BaseException:
                self._is_set_up = False
                raise

    async def _release_part(self) -> None:
        for release in self._releases:
            await release()
