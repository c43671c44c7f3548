"""Answers this process's lookups of names that end with ".test"."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


@contextmanager
def fake_dns(**zone: list[str]) -> Iterator[dict[str, list[str]]]:
    """Yield the IP addresses of each name, without ".test". A test may change them; missing names fail."""
    real = socket.getaddrinfo

    def look_up(host: str, *more: Any, **options: Any) -> list[Any]:  # Any: as for `getaddrinfo`
        if not host.endswith(".test") or more[4:] == (socket.AI_NUMERICHOST,):
            return real(host, *more, **options)
        if not (hosts := zone.get(host.removesuffix(".test"))):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [entry for one in hosts for entry in real(one, *more, **options)]

    with patch("socket.getaddrinfo", look_up):
        yield zone
