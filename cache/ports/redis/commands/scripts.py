"""`SCRIPT`: the commands on the scripts that a port remembers. `data/table.py` runs them."""

from __future__ import annotations

from functools import partial
from typing import Final

from cache.features.redis import lua
from cache.features.redis.command import RespCommand, command
from cache.features.redis.replies import OK, Reply, ReplyError
from cache.ports.redis.client import RedisClient

SCRIPTS_MAX: Final = 1024
SCRIPT_BYTES_MAX: Final = 128 << 10
"""A port remembers this many scripts of this size. A client sends a forgotten one again."""


def with_script(client: RedisClient, row: RespCommand, words: list[bytes]) -> list[bytes]:
    """Return the words of a command, with the script in place of its digest."""
    if row.group != "scripting":
        return words
    if not row.name.startswith("evalsha"):
        _remember(client, words[1])
        return words
    scripts, digest = client.shared.scripts, words[1].lower()
    if digest not in scripts:
        raise ReplyError("NOSCRIPT No matching script. Please use EVAL.")
    scripts[digest] = scripts.pop(digest)
    return [words[0], scripts[digest], *words[2:]]


def _remember(client: RedisClient, script: bytes) -> bytes:
    if len(script) > SCRIPT_BYTES_MAX:
        raise ReplyError(f"ERR a script has at most {SCRIPT_BYTES_MAX} bytes; pass data in ARGV")
    scripts, digest = client.shared.scripts, lua.digest(script)
    if digest not in scripts:
        lua.check(script)
    scripts[digest] = scripts.pop(digest, script)
    if len(scripts) > SCRIPTS_MAX:
        del scripts[next(iter(scripts))]
    return digest


def script_load(client: RedisClient, words: list[bytes]) -> Reply:
    """SCRIPT LOAD script."""
    return _remember(client, words[2])


def script_exists(client: RedisClient, words: list[bytes]) -> Reply:
    """SCRIPT EXISTS digest…."""
    return [int(digest.lower() in client.shared.scripts) for digest in words[2:]]


def script_flush(client: RedisClient, words: list[bytes]) -> Reply:
    """SCRIPT FLUSH [ASYNC | SYNC]."""
    if [word.upper() for word in words[2:]] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise ReplyError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    client.shared.scripts.clear()
    return OK


_row = partial(command, group="scripting")

_SCRIPT: Final = (
    _row("script|exists", -3, script_exists, "2.6.0", "Report which digests are known."),
    _row("script|flush", -2, script_flush, "2.6.0", "Forget all scripts."),
    _row("script|load", 3, script_load, "2.6.0", "Remember a script, and return its digest."),
)

COMMANDS: Final = (_row("script", -2, None, "2.6.0", "Commands on scripts.", subcommands=_SCRIPT),)
