"""Commands about the member: `TIME`, `INFO` and `CONFIG`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from cache.errors import RejectedError
from cache.features.redis.arguments import DATABASES
from cache.features.redis.command import command
from cache.features.redis.patterns import matcher
from cache.features.redis.replies import OK, Reply, ReplyError, Verbatim
from cache.features.topics.plain import TopicCounts
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands.connection import REDIS_VERSION

Fields = dict[str, object]


def time(client: RedisClient, words: list[bytes]) -> Reply:
    """TIME."""
    microseconds = int(client.shared.clock.wall() * 1_000_000)
    return [b"%d" % part for part in divmod(microseconds, 1_000_000)]


# -- INFO ----------------------------------------------------------------------------------------


async def info(client: RedisClient, words: list[bytes]) -> Reply:
    """INFO [section…]."""
    requested = [word.decode(errors="replace").lower() for word in words[1:]]
    wanted = dict.fromkeys(requested or _SECTIONS)
    if not {"all", "default", "everything"}.isdisjoint(wanted):
        wanted.update(dict.fromkeys(_SECTIONS))
    sections = []
    for name, read in _SECTIONS.items():
        if name in wanted:
            fields = await read(client)
            lines = [f"{field}:{value}" for field, value in fields.items()]
            sections.append("\r\n".join([f"# {name.capitalize()}", *lines, ""]))
    return Verbatim("\r\n".join(sections).encode())


async def _server(client: RedisClient) -> Fields:
    stats = client.shared.stats()
    return {
        "redis_version": REDIS_VERSION.decode(),
        "redis_mode": "standalone",
        "arch_bits": 64,
        "server_name": "cachegrid",
        "member": stats.name,
        "member_address": stats.address,
        "members": stats.members,
        "tcp_port": client.shared.address.rpartition(":")[2],
        "uptime_in_seconds": int(stats.uptime),
        "uptime_in_days": int(stats.uptime // 86_400),
    }


async def _clients(client: RedisClient) -> Fields:
    clients = client.shared.clients.values()
    return {
        "connected_clients": len(clients),
        "maxclients": client.shared.config.limits.resp_clients_max,
        "blocked_clients": sum(one.is_blocked for one in clients),
        "pubsub_clients": sum(one.is_subscribed for one in clients),
    }


async def _memory(client: RedisClient) -> Fields:
    stats = client.shared.stats()
    return {
        "used_memory": stats.bytes,
        "used_memory_human": f"{stats.bytes / 2**20:.2f}M",
        "maxmemory_policy": _settings(client)[b"maxmemory-policy"].decode(),
        "maxmemory": client.shared.keyspace.memory_bytes_max(),
    }


async def _stats(client: RedisClient) -> Fields:
    counts, subscribers = client.shared.counts, TopicCounts({}, {})
    reads = [client.shared.keyspace.read_counts(one) for one in client.shared.maps.values()]
    with suppress(RejectedError):  # Operators need the other fields when the cluster is down.
        subscribers = await client.shared.channels.counts()
    return {
        "total_connections_received": counts.connections.value,
        "total_commands_processed": counts.commands.value,
        "rejected_connections": counts.rejected_clients.value,
        "client_output_buffer_limit_disconnections": counts.slow_clients.value,
        "total_error_replies": counts.errors.value,
        "keyspace_hits": sum(hits for hits, _ in reads),
        "keyspace_misses": sum(misses for _, misses in reads),
        "evicted_keys": int(client.shared.stats().readings["replication.evicted"]),
        "pubsub_channels": len(subscribers.topics),
        "pubsub_patterns": len(subscribers.patterns),
    }


async def _replication(client: RedisClient) -> Fields:
    return {"role": "master", "connected_slaves": 0}


async def _persistence(client: RedisClient) -> Fields:
    return {"loading": 0, "aof_enabled": 0}


async def _cluster(client: RedisClient) -> Fields:
    return {"cluster_enabled": 0}  # Clients need no slots, because every member serves every key.


async def _keyspace(client: RedisClient) -> Fields:
    found: Fields = {}
    with suppress(RejectedError):  # Operators need the other sections when the cluster is down.
        for database, one in sorted(client.shared.maps.items()):
            if keys := await one.size():
                found[f"db{database}"] = f"keys={keys},expires=0,avg_ttl=0"
    return found


_SECTIONS: Final[dict[str, Callable[[RedisClient], Awaitable[Fields]]]] = {
    "server": _server,
    "clients": _clients,
    "memory": _memory,
    "persistence": _persistence,
    "stats": _stats,
    "replication": _replication,
    "cluster": _cluster,
    "keyspace": _keyspace,
}


# -- CONFIG --------------------------------------------------------------------------------------


def _settings(client: RedisClient) -> dict[bytes, bytes]:
    limits, memory = client.shared.config.limits, client.shared.keyspace.memory_bytes_max()
    return {
        b"appendonly": b"no",
        b"client-query-buffer-limit": b"%d" % limits.resp_query_bytes_max,
        b"cluster-enabled": b"no",
        b"databases": b"%d" % DATABASES,
        b"hash-max-listpack-entries": b"0",  # No hash is packed.
        b"maxclients": b"%d" % limits.resp_clients_max,
        b"maxmemory": b"%d" % memory,
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"",
        b"proto-max-bulk-len": b"%d" % limits.value_bytes_max,
        b"save": b"",
        b"timeout": b"0",
    }


def config_get(client: RedisClient, words: list[bytes]) -> Reply:
    """CONFIG GET pattern…."""
    matchers = [matcher(pattern.lower()) for pattern in words[2:]]
    return {
        name: value
        for name, value in _settings(client).items()
        if any(matches(name) for matches in matchers)
    }


def config_set(client: RedisClient, words: list[bytes]) -> Reply:
    """CONFIG SET name value…; accepts only the current values."""
    if len(words) % 2:
        raise ReplyError("ERR wrong number of arguments for 'config|set' command")
    settings = _settings(client)
    for name, value in zip(words[2::2], words[3::2], strict=True):
        if settings.get(name.lower()) != value:
            shown = name[:128].decode(errors="replace")
            raise ReplyError(
                f"ERR CONFIG SET cannot change '{shown}'; configure the members instead"
            )
    return OK


_row = partial(command, group="server")

_CONFIG: Final = (
    _row("config|get", -3, config_get, "2.0.0", "Return settings.", "admin"),
    _row("config|set", -4, config_set, "2.0.0", "Accept the current settings.", "admin"),
)

COMMANDS: Final = (
    _row("config", -2, None, "2.0.0", "Commands on settings.", subcommands=_CONFIG),
    _row("info", -1, info, "1.0.0", "Describe this member."),
    _row("time", 1, time, "2.6.0", "Return the member's wall clock.", "fast"),
)
