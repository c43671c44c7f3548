"""The HTTP port of a host without `peers`: probes, metrics and the dashboard, all read from the store."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from cache.cluster.ids import Address
from cache.cluster.monitoring.host_reports import observer_of
from cache.errors import CacheError, ConfigError
from cache.ports.host import OpenPort
from cache.ports.http.dashboard import Dashboard
from cache.ports.http.server import HttpPort
from cache.store.shards import BusyError
from cache.store.stating import AT, ReadSettings

if TYPE_CHECKING:
    from cache.backends.host import Host


async def open_port(host: Host) -> OpenPort:
    """Serve on the host's `http_bind`, on the running loop.

    Raises:
        OSError: the address cannot be bound.
    """
    assert host.config.http_bind is not None
    await host.backend.run(ReadSettings(AT))
    observer = observer_of(host)
    pages = Dashboard(host.app, observer, _review, lambda: None)
    port = HttpPort(
        token=host.config.http_token,
        why_unready=lambda: _why_unready(host),
        metrics=observer.metrics,
        reads=pages.reads,
        changes=pages.changes,
    )
    return OpenPort(await port.start(Address(host.config.http_bind)), port.close)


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
