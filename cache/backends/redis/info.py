"""Parses the fields of a server's INFO response that the cache needs. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """Statistics of one server, or the sum of several."""

    evicted: int = 0
    expired: int = 0
    data_bytes: int = 0
    may_evict: bool = True
    """Whether the server evicts keys when its memory is full. True if unknown."""


def parse_info(text: str) -> ServerInfo:
    """Parse the response to INFO."""
    fields = dict(line.split(":", 1) for line in text.splitlines() if ":" in line)

    def number(name: str) -> int:
        with suppress(ValueError):
            return int(fields.get(name, "0"))
        return 0

    return ServerInfo(
        evicted=number("evicted_keys"),
        expired=number("expired_keys"),
        data_bytes=number("used_memory_dataset"),
        may_evict=fields.get("maxmemory_policy") != "noeviction",
    )


def total(infos: Sequence[ServerInfo]) -> ServerInfo:
    """Return the combined statistics of several servers."""
    return ServerInfo(
        evicted=sum(info.evicted for info in infos),
        expired=sum(info.expired for info in infos),
        data_bytes=sum(info.data_bytes for info in infos),
        may_evict=any(info.may_evict for info in infos),
    )
