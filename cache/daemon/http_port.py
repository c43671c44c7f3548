"""The HTTP port of a host without `peers`: probes, metrics and the dashboard, all read from its files."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from cache.cluster.hosting.host_status import observer_of
from cache.cluster.ids import Address
from cache.daemon.ports import OpenPort
from cache.durable.visits import VisitedWork
from cache.errors import CacheError, ConfigError
from cache.ports.http.dashboard import Dashboard
from cache.ports.http.server import HttpPort
from cache.store.shards import BusyError
from cache.store.stating import AT, ReadSettings

if TYPE_CHECKING:
    from cache.cluster.hosting.host import Host


async def open_port(host: Host) -> OpenPort:
    """Serve on the host's `http_bind`, on the running loop.

    Raises:
        OSError: the address cannot be bound.
    """
    assert host.config.http_bind is not None
    await host.backend.ready()
    observer, work = observer_of(host), VisitedWork.on_host(host.config)
    pages = Dashboard(
        host.app, observer, _review, lambda: work, lambda name, key: host.maps.map(name).delete(key)
    )
    port = HttpPort(
        token=host.config.http_token,
        why_unready=lambda: _why_unready(host),
        metrics=observer.metrics,
        reads=pages.reads,
        changes=pages.changes,
    )

    async def close() -> None:
        try:
            await port.close()
        finally:
            await work.close()

    return OpenPort(await port.start(Address(host.config.http_bind)), close)


def _why_unready(host: Host) -> str | None:
    try:
        host.backend.store.run(ReadSettings(AT))
    except BusyError:
        return None  # Calls wait for that, and then succeed.
    except CacheError as error:
        return str(error)
    return None


async def _review(*_: object) -> NoReturn:
    raise ConfigError("one host has no requests to join")
