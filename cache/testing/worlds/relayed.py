"""Network faults for members on loopback, by routing their traffic through the fault-injecting proxy.

Only the members' transports (`proxy/dialler.py`) know about the proxy. Members advertise their real
addresses, and the test connects to those directly, so faults do not affect it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from cache.cluster.config import TlsConfig
from cache.cluster.ids import Address
from cache.cluster.net.environment import Environment
from cache.cluster.net.system import system_environment
from cache.testing.proxy.dialler import (
    DetouringTransport,
    Guide,
    LocalGuide,
    RemoteGuide,
    RouteServer,
)
from cache.testing.proxy.links import Links, OwnStreams, Streams
from cache.testing.proxy.proxies import Proxies
from cache.testing.proxy.switch import Switch
from cache.testing.proxy.toxiproxy import ENVIRONMENT, ToxiproxyStreams
from cache.testing.worlds.base import UnsupportedFaultError


def detouring(guide: Guide, tls: TlsConfig | None) -> Environment:
    """Return the system environment with a transport that uses the routes of `guide`."""
    real = system_environment(tls=tls)
    return replace(real, transport=lambda bind: DetouringTransport(real.transport(bind), guide))


def environment_from(settings: dict[str, Any], tls: TlsConfig | None) -> Environment:
    """Return the environment of a member's process from the result of `Relays.settings`."""
    return detouring(RemoteGuide(Address(settings["server"]), settings["index"]), tls)


class Relays:
    """The proxy of one test cluster. `TOXIPROXY_URL` names a Toxiproxy server to use for streams."""

    def __init__(self, seed: int = 0) -> None:
        url = os.environ.get(ENVIRONMENT)
        streams: Streams = ToxiproxyStreams(url) if url else OwnStreams(Proxies(seed))
        self.links = Links(streams, seed)
        self._switch = Switch(self.links)
        self._switch_address = Address("")
        self._server: RouteServer | None = None
        self._server_address = Address("")

    async def open(self) -> None:
        """Start the packet switch and the route server. Idempotent."""
        if self._server is None:
            self._switch_address = await self._switch.open()
            self._server = RouteServer(self.links, self._switch_address)
            self._server_address = await self._server.open()

    def environment(self, index: int, tls: TlsConfig | None) -> Environment:
        """Return the environment of a member or a client in this process."""
        return detouring(LocalGuide(self.links, self._switch_address, index), tls)

    def settings(self, index: int) -> dict[str, Any]:
        """Return the settings with which a member in another process finds its routes."""
        return {"server": self._server_address, "index": index}

    async def close(self) -> None:
        """Stop everything; idempotent."""
        if self._server is not None:
            await self._server.close()
        await self._switch.close()
        await self.links.close()


class NetworkFaults:
    """Network faults for a world on loopback. They need `faults=True`."""

    def __init__(self, *, faults: bool) -> None:
        self._relays = Relays() if faults else None

    def _faulty(self, fault: str) -> Links:
        if self._relays is None:
            raise UnsupportedFaultError(
                f"{fault}: real sockets on loopback; enable it with faults=True"
            )
        return self._relays.links

    def set_cuts(self, cuts: Sequence[tuple[int, int]], *, resets: bool = False) -> None:
        """Let the proxy stop what members send each other in these directions."""
        self._faulty("cut").set_cuts(cuts, resets=resets)

    def heal(self) -> int:
        """Undo all cuts; return how many packets, pieces of streams and dials they stopped."""
        return self._faulty("heal").heal()

    def link(self, source: int, target: int, **conditions: float) -> None:
        """Change the conditions of one direction."""
        self._faulty("link").link((source, target), conditions)

    def mend(self, source: int, target: int) -> int | None:
        """Restore the default conditions of one direction. Return the number of affected transmissions."""
        return self._faulty("mend").mend((source, target))
