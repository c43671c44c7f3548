"""The bound of a call between hosts: bare round trips through Python processes, which store nothing."""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from typing import Any

import uvloop

from benchmarks.row import Case, free_port
from benchmarks.trials import Calls

HEADER = struct.Struct(">II")
"""The length of a request, and that of its response."""

SMALL = 32
"""The bytes of a key, and of an acknowledgement."""


def read(case: Case, size: int) -> Calls:
    """Fetch some bytes from an owner."""
    return _trips(case.shared(_server), SMALL, size)


def write(case: Case, size: int) -> Calls:
    """Send some bytes to an owner, which responds after its backup has."""
    return _trips(case.shared(_server, case.shared(_server)), SMALL + size, SMALL)


def _server(case: Case, *backup: int) -> int:
    port = free_port()
    return case.serve(port, sys.executable, "-m", __name__, port, *backup)


def _trips(port: int, asked: int, answered: int) -> Calls:
    line = socket.create_connection(("127.0.0.1", port))
    line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def trip(request: bytes) -> bytes:
        line.sendall(request)
        return line.recv(answered, socket.MSG_WAITALL)

    request = HEADER.pack(asked, answered).ljust(asked)
    return Calls(trip, [request], lambda _, response: len(response) == answered)


class _Member(asyncio.Protocol):
    """Responds to each request, or passes it on to a backup."""

    def __init__(self, backup: int | None) -> None:
        self._backup, self._request, self._response = backup, b"", b""
        self._onward: socket.socket | None = None

    def connection_made(self, transport: Any) -> None:
        self._caller = transport
        if self._backup is not None:
            self._onward = onward = socket.create_connection(("127.0.0.1", self._backup))
            onward.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            asyncio.get_running_loop().add_reader(
                onward, lambda: transport.write(onward.recv(SMALL))
            )

    def connection_lost(self, exc: Exception | None) -> None:
        if self._onward is not None:
            asyncio.get_running_loop().remove_reader(self._onward)
            self._onward.close()

    def data_received(self, data: bytes) -> None:
        if self._onward is not None:
            self._onward.sendall(data)
            return
        self._request += data
        asked, answered = HEADER.unpack_from(self._request)
        if len(self._request) == asked:
            self._request, self._response = b"", self._response or bytes(answered)
            self._caller.write(self._response)


async def _serve(port: int, backup: int | None = None) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: _Member(backup), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve(*map(int, sys.argv[1:])))
