"""A plugin for redis-py's suite: skips a test when it sends a command that the Redis port does not claim."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import pytest
import redis.asyncio.connection
import redis.connection

from cache.ports.redis.commands.table import TABLE


def is_claimed(arguments: Sequence[object]) -> bool:
    first, *rest = (one if isinstance(one, bytes) else str(one).encode() for one in arguments[:3])
    name, *words = *first.lower().split(), *rest, b""
    if words[0].lower() == b"maint_notifications":
        return True  # Every new connection tries this, and ignores the error.
    if (row := TABLE.get(name)) is None:
        return False
    return not (row.subcommands and words[0]) or words[0].lower() in row.subcommands


def guard(kind: Any) -> None:  # Any: a connection class
    send_command, pack_commands = kind.send_command, kind.pack_commands

    def send(self: object, *arguments: object, **options: object) -> object:
        if not is_claimed(arguments):
            pytest.skip("not claimed")
        return send_command(self, *arguments, **options)

    def pack(self: object, commands: Sequence[Sequence[object]]) -> object:
        commands = list(commands)
        if not all(map(is_claimed, commands)):
            pytest.skip("not claimed")
        return pack_commands(self, commands)

    kind.send_command, kind.pack_commands = send, pack


def pytest_collection_finish() -> None:
    if pubsub := sys.modules.get("tests.test_pubsub"):
        # The suite waits 0.5 s for an expected message, which is too short on a busy machine.
        wait = pubsub.wait_for_message
        wait.__defaults__ = (10.0, *wait.__defaults__[1:])
    guard(redis.connection.AbstractConnection)
    guard(redis.asyncio.connection.AbstractConnection)
