"""The limit on the subscriptions of all Redis clients of a member."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from cache.features.redis.replies import ReplyError
from cache.ports.redis import channels
from cache.ports.redis.channels import to_channel, to_topic


async def test_clients_share_one_limit_on_subscriptions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that leaves makes room."""
    monkeypatch.setattr(channels, "MEMBER_SUBSCRIPTIONS_MAX", 2)
    shared = channels.Channels(Mock(add=AsyncMock()))
    one, other = Mock(channels={}, patterns={}), Mock(channels={}, patterns={})
    await shared.subscribe(one, b"a")
    await shared.subscribe_pattern(one, b"b*")

    with pytest.raises(ReplyError, match="2 subscriptions"):
        await shared.subscribe(other, b"c")
    shared.unsubscribe_all(one)
    await shared.subscribe(other, b"d")

    assert [b"d"] == list(other.channels)


def test_every_channel_has_a_topic_of_its_own() -> None:
    for name in (b"news", "é".encode(), b"\xff\x80a", to_topic(b"\xff").encode(), b"\xed\xb2\x80"):
        assert name == to_channel(to_topic(name).encode().decode())
