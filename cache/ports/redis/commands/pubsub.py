"""Commands on channels. A message is delivered at most once, to the subscribers at the time of publishing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from cache.features.redis.command import WHILE_SUBSCRIBED, command
from cache.features.redis.patterns import matcher
from cache.features.redis.replies import Push, Reply, ReplyError, Several
from cache.ports.redis.channels import to_channel, to_topic
from cache.ports.redis.client import RedisClient

SUBSCRIPTIONS_MAX: Final = 10_000
"""Maximum number of channels and patterns per client."""


async def subscribe(client: RedisClient, words: list[bytes]) -> Reply:
    """SUBSCRIBE channel…."""
    _check_limits(client, words)
    return await _each(client, b"subscribe", client.shared.channels.subscribe, words[1:])


async def psubscribe(client: RedisClient, words: list[bytes]) -> Reply:
    """PSUBSCRIBE pattern…."""
    _check_limits(client, words)
    return await _each(client, b"psubscribe", client.shared.channels.subscribe_pattern, words[1:])


async def unsubscribe(client: RedisClient, words: list[bytes]) -> Reply:
    """UNSUBSCRIBE [channel…]."""
    names = words[1:] or list(client.channels)
    return await _each(client, b"unsubscribe", client.shared.channels.unsubscribe, names)


async def punsubscribe(client: RedisClient, words: list[bytes]) -> Reply:
    """PUNSUBSCRIBE [pattern…]."""
    names = words[1:] or list(client.patterns)
    return await _each(client, b"punsubscribe", client.shared.channels.unsubscribe_pattern, names)


def _check_limits(client: RedisClient, words: list[bytes]) -> None:
    for name in words[1:]:
        to_topic(name)
    if client.subscription_count + len(words) - 1 > SUBSCRIPTIONS_MAX:
        raise ReplyError(f"ERR a client listens to {SUBSCRIPTIONS_MAX} channels at most")
    client.shared.channels.check_capacity(len(words) - 1)


async def _each(
    client: RedisClient,
    kind: bytes,
    change: Callable[[RedisClient, bytes], Awaitable[None]],
    names: list[bytes],
) -> Reply:
    """Change the subscriptions one by one, and reply to each change with the new subscription count."""
    responses: list[Reply] = []
    for name in names:
        await change(client, name)
        responses.append(Push((kind, name, client.subscription_count)))
    return Several(tuple(responses) or (Push((kind, None, client.subscription_count)),))


async def publish(client: RedisClient, words: list[bytes]) -> Reply:
    """PUBLISH channel message; reaches subscribers in the whole cluster."""
    channels = client.shared.channels
    reached = await channels.publish(words[1], words[2])
    client.charge(channels.steps(reached, len(words[2])))
    return reached


async def pubsub_channels(client: RedisClient, words: list[bytes]) -> Reply:
    """PUBSUB CHANNELS [pattern]; lists the channels with subscribers in the cluster."""
    if len(words) > 3:
        raise ReplyError("ERR wrong number of arguments for 'pubsub|channels' command")
    matches = matcher(words[2] if words[2:] else b"*")
    names = map(to_channel, (await client.shared.channels.counts()).topics)
    return [name for name in names if matches(name)]


async def pubsub_numsub(client: RedisClient, words: list[bytes]) -> Reply:
    """PUBSUB NUMSUB [channel…]; replies with pairs of channel and count."""
    counts, counted = (await client.shared.channels.counts()).topics, list[Reply]()
    for name in words[2:]:
        counted += [name, counts.get(to_topic(name), 0)]
    return counted


async def pubsub_numpat(client: RedisClient, words: list[bytes]) -> Reply:
    """PUBSUB NUMPAT."""
    return len((await client.shared.channels.counts()).patterns)


_row = partial(command, group="pubsub")
_FLAGS: Final = ("pubsub", WHILE_SUBSCRIBED)

_PUBSUB: Final = (
    _row("pubsub|channels", -2, pubsub_channels, "2.8.0", "Return the channels of the cluster."),
    _row("pubsub|numpat", 2, pubsub_numpat, "2.8.0", "Count the patterns of the cluster."),
    _row("pubsub|numsub", -2, pubsub_numsub, "2.8.0", "Count the subscribers of channels."),
)

COMMANDS: Final = (
    _row("psubscribe", -2, psubscribe, "2.0.0", "Subscribe to channels that match.", *_FLAGS),
    _row("publish", 3, publish, "2.0.0", "Send a message to a channel.", "pubsub", "fast"),
    _row("pubsub", -2, None, "2.8.0", "Commands on channels.", subcommands=_PUBSUB),
    _row("punsubscribe", -1, punsubscribe, "2.0.0", "Unsubscribe from patterns.", *_FLAGS),
    _row("subscribe", -2, subscribe, "2.0.0", "Subscribe to channels.", *_FLAGS),
    _row("unsubscribe", -1, unsubscribe, "2.0.0", "Unsubscribe from channels.", *_FLAGS),
)
