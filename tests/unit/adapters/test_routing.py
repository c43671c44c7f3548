"""The router of a single server that turns out to be part of a cluster."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from hiredis import ReplyError

from cache.adapters.connection import Access, Place, Server
from cache.adapters.routing import Router
from cache.errors import ConfigError, RemoteProtocolError


def router_with(monkeypatch: pytest.MonkeyPatch, error: str) -> Router:
    """Return a router whose server first responds with `error`, and then with a value."""
    monkeypatch.setattr(Server, "call", AsyncMock(side_effect=[[ReplyError(error)], [b"value"]]))
    return Router([Place("127.0.0.1", 1)], Access(), slots=None, timeout=20)


@pytest.mark.parametrize("kind", ["MOVED", "ASK"])
async def test_a_single_server_cannot_redirect(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """The password would go to a server that the URL does not name."""
    router = router_with(monkeypatch, f"{kind} 7 127.0.0.1:2")

    with pytest.raises(ConfigError, match=r"redis\+cluster://"):
        await router.one(0, ("GET", "key"), is_read=True)


async def test_clusterdown_from_a_single_server_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are no other owners to ask for."""
    router = router_with(monkeypatch, "CLUSTERDOWN The cluster is down")

    assert b"value" == await router.one(0, ("GET", "key"), is_read=True)


SLOTS = [[0, 16383, [b"127.0.0.1", 1]]]


@pytest.mark.parametrize(
    "replies",
    [
        *([SLOTS, ReplyError(text)] for text in ("MOVED", "MOVED 7 a:b", "ASK 7 a:99999")),
        *([slots] for slots in (None, [[0]], [[0, 9, []]], [[0, 9, [1, 1]]], [[0, 9, [b"a", -1]]])),
    ],
)
async def test_a_malformed_address_is_a_protocol_error(
    monkeypatch: pytest.MonkeyPatch, replies: list[object]
) -> None:
    monkeypatch.setattr(Server, "call", AsyncMock(side_effect=[[one] for one in replies]))
    router = Router([Place("127.0.0.1", 1)], Access(), slots=[7], timeout=20)

    with pytest.raises(RemoteProtocolError):
        await router.one(0, ("GET", "key"), is_read=True)
