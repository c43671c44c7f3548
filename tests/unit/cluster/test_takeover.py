"""Another process of the host takes over an exclusive resource when its holder exits."""

from __future__ import annotations

import asyncio
import errno
import socket

import pytest

from cache.cluster import takeover
from cache.cluster.ids import format_address
from cache.cluster.takeover import Takeover, require_free
from cache.errors import StorageInUseError, StorageMismatchError


class Port:
    """Something that one at a time can have."""

    def __init__(self) -> None:
        self.owner = ""

    def taken_by(self, name: str) -> Takeover[str]:
        async def open_it() -> str:
            if self.owner:
                raise OSError(errno.EADDRINUSE, "taken")
            self.owner = name
            return name

        return Takeover(name, open_it)


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(takeover, "INTERVAL", 0.0)


async def test_one_has_it_and_another_takes_over() -> None:
    """One waiter gets the port, and the others keep waiting."""
    port = Port()
    first, second, third = (port.taken_by(name) for name in ("a", "b", "c"))

    assert [True, False, False] == [await one.attempt() for one in (first, second, third)]

    waiting = [asyncio.ensure_future(one.wait()) for one in (second, third)]
    port.owner = ""
    done, left = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)

    assert (1, 1) == (len(done), len(left))
    assert sorted(["", port.owner]) == sorted([second.held or "", third.held or ""])
    for task in left:
        task.cancel()


async def test_what_closed_is_opened_again() -> None:
    """An operator drained the host member: other hosts would not find this one any more."""
    opened: asyncio.Queue[asyncio.Event] = asyncio.Queue()

    async def open_it() -> asyncio.Event:
        closed = asyncio.Event()
        opened.put_nowait(closed)
        return closed

    async def wait_closed(closed: asyncio.Event) -> None:
        await closed.wait()

    host = Takeover("host_member", open_it, wait_closed)
    assert await host.attempt()
    keeping = asyncio.ensure_future(host.keep())
    for _ in range(3):
        closed = await asyncio.wait_for(opened.get(), 10)
        closed.set()

    assert not keeping.done()
    keeping.cancel()


async def test_a_log_in_use_is_somebody_elses_too() -> None:
    """A process that ends gives back its port first, and its log a moment later."""

    async def open_it() -> None:
        raise StorageInUseError("another process")

    assert not await Takeover("log", open_it).attempt()


async def test_another_failure_is_told_at_the_start_and_outlasted_later(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """While it waits, a process goes on with its work; the reason is logged once, not twice a second."""
    failures = [StorageMismatchError("another cluster's")] * 4

    async def open_it() -> str:
        if failures:
            raise failures.pop()
        return "open"

    host = Takeover("host_member", open_it)
    with pytest.raises(StorageMismatchError):
        await host.attempt()

    await asyncio.wait_for(host.wait(), 10)

    assert "open" == host.held
    assert 1 == sum("takeover.failed" in record.message for record in caplog.records)


def test_a_taken_port_is_known_without_listening() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = format_address(*server.getsockname())
        with pytest.raises(OSError, match="in use"):
            require_free(address)
    require_free(address)
