"""`EVAL` and `EVALSHA` without Lua: Python functions replace the scripts of well-known libraries.

The SHA-1 digest of its text identifies a script, so a changed script is never misread. A function
receives the script's keys and then its arguments, and runs atomically on the keys' owner (see `atomic.py`).
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from cache.cluster.resp.arguments import integer
from cache.cluster.resp.client import Client
from cache.cluster.resp.command import command
from cache.cluster.resp.commands import keys, strings
from cache.cluster.resp.database import KeyClient
from cache.cluster.resp.processors import NOT_FLOAT
from cache.cluster.resp.replies import OK, CommandError, Reply
from cache.cluster.resp.values import WRONG_TYPE, text_of, to_key

NO_LUA: Final = (
    "ERR this server has no Lua, and knows only scripts of redis-py, limits, cashews and django-redis; "
    "use MULTI and WATCH instead of script {}"
)

HITS_MAX: Final = 100_000
"""Hits in one moving window. Every hit rewrites the whole window."""


class NativeScript(NamedTuple):
    """The function that replaces a script, and the numbers of its keys and arguments."""

    function: Callable[..., Awaitable[Reply]]
    key_count: int
    argument_count: int


async def eval_(client: KeyClient, words: list[bytes]) -> Reply:
    """EVAL script numkeys key… argument…, EVALSHA digest numkeys key… argument…."""
    return await _find(words).function(client, *words[3:])


def keys_of(words: list[bytes]) -> list[bytes]:
    """Return the keys of `EVAL` or `EVALSHA`, or raise `CommandError` if the call is invalid."""
    script = _find(words)
    return [] if script.function is _delete_matching else words[3 : 3 + script.key_count]


def _find(words: list[bytes]) -> NativeScript:
    key_count = integer(words[2])
    script = SCRIPTS.get(
        _known_digest(words[1]) if words[0].lower() == b"eval" else words[1].lower()
    )
    if script is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    if (key_count, len(words) - 3 - key_count) != script[1:]:
        raise CommandError(
            f"ERR this script takes {script.key_count} keys and {script.argument_count} arguments"
        )
    return script


def _known_digest(text: bytes) -> bytes:
    digest = hashlib.sha1(text, usedforsecurity=False).hexdigest()
    if digest.encode() not in SCRIPTS:
        raise CommandError(NO_LUA.format(digest))
    return digest.encode()


def script_load(client: Client, words: list[bytes]) -> Reply:
    """SCRIPT LOAD script."""
    return _known_digest(words[2])


def script_exists(client: Client, words: list[bytes]) -> Reply:
    """SCRIPT EXISTS digest…."""
    return [int(digest.lower() in SCRIPTS) for digest in words[2:]]


# -- locks ---------------------------------------------------------------------------------------


async def _unlock(client: KeyClient, key: bytes, token: bytes) -> Reply:
    return (
        await client.map.delete_many([to_key(key)])
        if await strings.read(client, key) == token
        else 0
    )


async def _renew(
    client: KeyClient, key: bytes, token: bytes, lease: bytes, *, may_end: bool = False
) -> Reply:
    """Restart a held lock's lease. Only with `may_end` does a lease of zero or less release the lock."""
    if await strings.read(client, key) != token:
        return 0
    if may_end or integer(lease) > 0:
        await _expire(client, key, integer(lease) / 1000)
    return 1


async def _extend(
    client: KeyClient,
    key: bytes,
    token: bytes,
    more: bytes,
    replaces: bytes,
    *,
    may_end: bool = False,
) -> Reply:
    if (left := await keys.milliseconds_left(client, key)) < 0:
        return 0
    lease = b"%d" % (integer(more) + left) if replaces == b"0" else more
    return await _renew(client, key, token, lease, may_end=may_end)


# -- counters ------------------------------------------------------------------------------------


async def _add(client: KeyClient, key: bytes, amount: bytes) -> Reply:
    return await strings.incrby(client, [b"incrby", key, amount])


async def _add_if_present(client: KeyClient, key: bytes, amount: bytes) -> Reply:
    return await _add(client, key, amount) if await client.map.exists(to_key(key)) else None


async def _hit_fixed(client: KeyClient, key: bytes, seconds: bytes, amount: bytes) -> Reply:
    if (total := await _add(client, key, amount)) == integer(amount):
        await _expire(client, key, integer(seconds))
    return total


async def _add_expiring(client: KeyClient, key: bytes, amount: bytes, milliseconds: bytes) -> Reply:
    if (total := await _add(client, key, amount)) == 1:
        await _expire(client, key, integer(milliseconds) / 1000)
    return total


async def _delete_matching(client: Client, pattern: bytes) -> Reply:
    """Delete keys of all partitions. This script runs on the client's member, and is not atomic."""
    found = await keys.keys(client, [b"keys", pattern])
    assert isinstance(found, list), "the reply of KEYS"
    return await client.map.delete_many([to_key(text_of(raw)) for raw in found])


# -- sliding windows: a counter lives for two periods, first as `current` and then as `previous` --


async def _slide(client: KeyClient, previous: bytes, current: bytes, seconds: bytes) -> int:
    """Start a new period if the current one is over. Return a period's milliseconds."""
    period = 1000 * _positive(seconds)
    if 0 < (left := await keys.milliseconds_left(client, current)) < period:
        await keys.rename(client, [b"rename", current, previous])
        await client.map.set(to_key(current), 0, ttl=(left + period) / 1000)
    return period


async def _read_sliding(
    client: KeyClient, previous: bytes, current: bytes, seconds: bytes
) -> Reply:
    await _slide(client, previous, current, seconds)
    reply: list[Reply] = []
    for key in (previous, current):
        reply += [await strings.read(client, key), await keys.milliseconds_left(client, key)]
    return reply


async def _hit_sliding(
    client: KeyClient, previous: bytes, current: bytes, *arguments: bytes
) -> Reply:
    limit, seconds, amount = arguments
    if (allowed := integer(limit) - integer(amount)) < 0:
        return None
    period = await _slide(client, previous, current, seconds)
    overlap = max(0, await keys.milliseconds_left(client, previous))
    before, now = await strings.read(client, previous), await strings.read(client, current)
    if integer(before or b"0") * overlap // period + integer(now or b"0") > allowed:
        return None
    await _add(client, current, amount)
    if now is None:
        await _expire(client, current, 2 * period / 1000)
    return 1


# -- moving windows: the value is a list with the time of each hit, latest first -----------------


async def _read_moving(client: KeyClient, key: bytes, since: bytes, limit: bytes) -> Reply:
    start = _number(since)
    hits = [at for at in (await _hits(client, key))[: integer(limit)] if at >= start]
    return [b"%.14g" % hits[-1], len(hits)] if hits else None


async def _hit_moving(client: KeyClient, key: bytes, now: bytes, *arguments: bytes) -> Reply:
    limit, seconds, amount = integer(arguments[0]), _positive(arguments[1]), integer(arguments[2])
    start = _number(now) - seconds
    hits = [at for at in await _hits(client, key) if at >= start]
    if len(hits) + amount > limit:
        return None
    _check_hits(len(hits) + amount)
    await client.map.set(to_key(key), [_number(now)] * amount + hits, ttl=seconds)
    return 1


async def _hit_slice(client: KeyClient, key: bytes, *arguments: bytes) -> Reply:
    """Count the hits from `start` to `end`, and add one below the limit. Equal times are stored once."""
    start, end, limit, milliseconds = map(_number, arguments)
    hits = [at for at in await _hits(client, key) if not 0 <= at < start]
    count = sum(start <= at <= end for at in hits)
    left = await client.map.ttl(to_key(key)) if hits else None
    if count < limit:
        count, hits = count + 1, hits if end in hits else [end, *hits]
        left = milliseconds / 1000 if milliseconds > 0 else left
    _check_hits(len(hits))
    if hits:
        await client.map.set(to_key(key), hits, ttl=None if left == math.inf else left)
    else:
        await client.map.delete_many([to_key(key)])
    return count


async def _hits(client: KeyClient, key: bytes) -> list[float]:
    hits = await client.map.get(to_key(key), [])
    if not isinstance(hits, list) or not all(isinstance(at, float) for at in hits):
        raise CommandError(WRONG_TYPE)
    return hits


def _check_hits(count: int) -> None:
    if count > HITS_MAX:
        raise CommandError(f"ERR a moving window holds at most {HITS_MAX} hits; use a counter")


def _number(word: bytes) -> float:
    with suppress(ValueError):
        if math.isfinite(number := float(word)):
            return number
    raise CommandError(NOT_FLOAT)


def _positive(word: bytes) -> int:
    if (seconds := integer(word)) <= 0:
        raise CommandError("ERR a window must last at least one second")
    return seconds


async def _expire(client: KeyClient, key: bytes, seconds: float) -> None:
    await strings.process(client, key, "cache.resp.expire", seconds, "")


SCRIPTS: Final = {
    # redis-py 4.6 to 8.2
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": NativeScript(_unlock, 1, 1),
    b"a4e8783852e6b949f9ef3a97212805108459a890": NativeScript(partial(_extend, may_end=True), 1, 3),
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": NativeScript(partial(_renew, may_end=True), 1, 2),
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": NativeScript(_extend, 1, 3),
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": NativeScript(_renew, 1, 2),
    # limits 5.8
    b"628bd136a573a06b346879695681af12ccef300f": NativeScript(_hit_fixed, 1, 2),
    b"e7a0a27d4101baabb124af209bb0245197a359a1": NativeScript(_read_sliding, 2, 1),
    b"e8ac2a60cb040b0dbb56815a1e9c6fd032ce62e7": NativeScript(_hit_sliding, 2, 3),
    b"ad795214f59fe26d6fdec07973836dd16586f5ec": NativeScript(_read_moving, 1, 2),
    b"741eab638ba93ed71020bb821c45c022d0fa02c4": NativeScript(_hit_moving, 1, 4),
    b"f2994557f1daca13bfef97c2a31ca4b174e031ca": NativeScript(_delete_matching, 1, 0),
    # cashews 7.6
    b"b948f76fda6b97319d3426a2fb42b0d4f02c7146": NativeScript(_unlock, 1, 1),
    b"0f8a745c1b5efe281bd1299ea0d1b2994c6ae601": NativeScript(_add_expiring, 1, 2),
    b"53548387e7d55085744d3d5523e5df1bf0b86325": NativeScript(_hit_slice, 1, 4),
    # django-redis 7.0
    b"f4a7da3e5d8ea3b46642af08427151cae0190400": NativeScript(_add_if_present, 1, 1),
    b"4d15273b16b10c15e1d9202cbe93c959ab7d250b": NativeScript(_add, 1, 1),
}

_row = partial(command, group="scripting")

_SCRIPT: Final = (
    _row("script|exists", -3, script_exists, "2.6.0", "Report which digests are known."),
    _row("script|flush", -2, lambda client, words: OK, "2.6.0", "Accepted; known scripts stay."),
    _row("script|load", 3, script_load, "2.6.0", "Return the digest of a known script."),
)

COMMANDS: Final = (
    _row("eval", -3, eval_, "2.6.0", "Run a known script.", "movablekeys", on_owner=True),
    _row("evalsha", -3, eval_, "2.6.0", "Run a script by digest.", "movablekeys", on_owner=True),
    _row("script", -2, None, "2.6.0", "Commands on scripts.", subcommands=_SCRIPT),
)
