"""`MULTI`, `EXEC` and `WATCH`: collects commands, and runs them as a processor (see `atomic.py`).

A hash tag chooses a key's slot, and one host has only one.
A transaction on one slot is atomic. Clients wrap plain batches in `MULTI`, so a transaction may span
slots if it only reads, overwrites, deletes and sets expiries. Such a batch is atomic in each slot,
and safe to repeat. It may watch keys only if it writes nothing. Any other transaction that spans slots
is rejected before anything runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator, Mapping
from functools import partial
from typing import Any, Final

from cache.cluster.resp.atomic import ONE_DATABASE, RUN, unpack
from cache.cluster.resp.client import Client
from cache.cluster.resp.command import ALL_KEYS, CommandHandler, RespCommand, command
from cache.cluster.resp.commands import connection, pubsub, scripts, server
from cache.cluster.resp.commands.strings import process
from cache.cluster.resp.parser import ARGUMENT_OVERHEAD
from cache.cluster.resp.replies import (
    OK,
    CommandError,
    ErrorReply,
    NullArray,
    Reply,
    SimpleString,
    size_bytes,
)
from cache.cluster.resp.transaction import SlotCommands, Transaction
from cache.cluster.resp.values import to_key
from cache.errors import CacheError, IndeterminateError

KEYS_MAX: Final = 4096
"""Keys that the commands of one slot may name, because their owner commits them without a pause."""

WORDS_MAX: Final = 250_000
"""Words of all commands of a transaction."""

CONCURRENT_MAX: Final = 64
"""Parts of a batch that run at the same time."""

QUEUED: Final = SimpleString(b"QUEUED")

REPEATABLE: Final = (
    *("del", "unlink", "mset", "setex", "psetex"),
    *("expire", "expireat", "pexpire", "pexpireat", "persist"),
)
"""Writes that a batch may contain, besides an unconditional `SET`."""

_WITHOUT_KEYS: Final[Mapping[bytes, CommandHandler]] = {
    b"echo": connection.echo,
    b"info": server.info,
    b"ping": connection.ping,
    b"publish": pubsub.publish,
    b"time": server.time,
    b"unwatch": lambda client, words: OK,
}
"""The commands without keys that a transaction may contain. They run after the commit."""


def multi(client: Client, words: list[bytes]) -> Reply:
    """MULTI."""
    if client.transaction.is_open:
        raise CommandError("ERR MULTI calls can not be nested")
    client.transaction.is_open = True
    return OK


def discard(client: Client, words: list[bytes]) -> Reply:
    """DISCARD."""
    if not client.transaction.is_open:
        raise CommandError("ERR DISCARD without MULTI")
    return unwatch(client, words)


def unwatch(client: Client, words: list[bytes]) -> Reply:
    """UNWATCH."""
    client.transaction = Transaction()
    return OK


async def watch(client: Client, words: list[bytes]) -> Reply:
    """WATCH key…. After a failure `EXEC` runs nothing, because the client may have sent it already."""
    transaction = client.transaction
    if transaction.is_open:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    try:
        _count(client, transaction, words)
        _check_key_count(client, len(transaction.watched) + len(words) - 1)
        for raw in words[1:]:
            version = await process(client, raw, "cache.resp.version")
            transaction.watched.setdefault((client.database, raw), version)
    except Exception:
        client.transaction = Transaction(is_rejected=True)
        raise
    return OK


def enqueue(client: Client, row: RespCommand, words: list[bytes]) -> Reply:
    """Add a command to the client's transaction.

    Raises:
        CommandError: the command cannot be in a transaction, or the transaction is too large.
    """
    if not client.transaction.is_rejected:
        if not _keys_of(row, words) and words[0].lower() not in _WITHOUT_KEYS:
            raise CommandError(
                f"ERR '{row.name}' cannot be in a transaction; send it outside MULTI"
            )
        if _names_database(row, words):
            raise CommandError(ONE_DATABASE)
        _add(client, client.transaction, row, words)
    return QUEUED


async def exec_(client: Client, words: list[bytes]) -> Reply:
    """EXEC."""
    transaction = client.transaction
    if not transaction.is_open:
        raise CommandError("ERR EXEC without MULTI")
    try:
        if transaction.is_rejected:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        replies = await _run(client, transaction)
    finally:
        client.transaction = Transaction()
    return NullArray() if replies is None else replies


async def run_as_transaction(client: Client, row: RespCommand, words: list[bytes]) -> Reply:
    """Run a script or a command such as `RENAME` as a transaction of its own."""
    transaction = Transaction()
    _add(client, transaction, row, words)
    is_distant_copy = row.name == "copy" and len(transaction.parts) > 1
    if is_distant_copy or _names_database(row, words) or not transaction.parts:
        assert row.handler is not None, "only containers have no handler"
        return await _finish(row.handler(client, words))
    replies = await _run(client, transaction)
    assert replies is not None, "no key is watched"
    return replies[0]


# -- collecting ----------------------------------------------------------------------------------


def _names_database(row: RespCommand, words: list[bytes]) -> bool:
    return row.name == "copy" and b"DB" in map(bytes.upper, words[3:])


def _keys_of(row: RespCommand, words: list[bytes]) -> list[bytes]:
    if "movablekeys" in row.flags:
        return scripts.keys_of(words)
    first, last, step = row.keys
    return words[first : last + 1 or None : step] if first else []


def _add(client: Client, transaction: Transaction, row: RespCommand, words: list[bytes]) -> None:
    """Add a command to a transaction. Split one with any number of keys, such as `MSET`, by slot."""
    _count(client, transaction, words)
    _, last, step = row.keys
    raws = _keys_of(row, words)
    if last < 0 and (len(words) - 1) % step:
        raws, last = raws[:1], 1  # One run reports the missing value.
    slots = [client.map.slot_of(to_key(raw)) for raw in raws]
    shares: dict[int, list[bytes]] = {}
    for at, (raw, slot) in enumerate(zip(raws, slots, strict=True)):
        part = transaction.parts.setdefault(slot, SlotCommands())
        part.keys[raw] = None
        part.key_count += 1
        _check_key_count(client, part.key_count)
        if slot not in shares:
            shares[slot] = words[:1] if last < 0 else words
            part.commands.append(shares[slot])
        if last < 0:
            shares[slot] += words[1 + at * step : 1 + (at + 1) * step]
    transaction.commands.append((words, slots))
    transaction.has_writes |= bool(raws) and "readonly" not in row.flags
    if raws and not _is_repeatable(row, words):
        transaction.indivisible = row.name.upper()
        transaction.needs_hash_tag |= len(shares) > 1 and row.name != "copy"


def _is_repeatable(row: RespCommand, words: list[bytes]) -> bool:
    if row.name == "set":
        return not any(word.upper() in (b"NX", b"XX", b"GET") for word in words[3:])
    return "readonly" in row.flags or row.name in REPEATABLE


def _count(client: Client, transaction: Transaction, words: list[bytes]) -> None:
    transaction.word_count += len(words)
    transaction.size_bytes += sum(map(len, words)) + ARGUMENT_OVERHEAD * len(words)
    limit = client.limits.request_bytes_max
    if transaction.word_count > WORDS_MAX or transaction.size_bytes > limit:
        raise CommandError(
            f"ERR the transaction is over {WORDS_MAX} words or limits.resp_query_bytes_max={limit}; split it"
        )


def _check_key_count(client: Client, count: int) -> None:
    if count > KEYS_MAX and client.shared.keyspace.is_replicated:
        raise CommandError(f"ERR the transaction names over {KEYS_MAX} keys of a slot; split it")


# -- running -------------------------------------------------------------------------------------


async def _run(client: Client, transaction: Transaction) -> list[Reply] | None:
    """Return the replies of a transaction, or None if a watched key has changed."""
    parts = transaction.parts
    for database, raw in transaction.watched:
        if database != client.database:
            raise CommandError(
                "ERR not applied: a transaction has one database; SELECT before WATCH"
            )
        slot = client.map.slot_of(to_key(raw))
        parts.setdefault(slot, SlotCommands()).keys[raw] = None
        if transaction.has_writes:
            transaction.indivisible, transaction.needs_hash_tag = "WATCH", True
    if len(parts) > 1 and transaction.indivisible:
        other_remedy = "" if transaction.needs_hash_tag else ", or use a pipeline without MULTI"
        raise CommandError(
            f"CROSSSLOT not applied: with {transaction.indivisible}, all keys must be in one slot; "
            "give them one hash tag, as in {user1}:a and {user1}:b" + other_remedy
        )
    if (
        client.map.name in client.shared.config.stores
        and sum(len(p.keys) for p in parts.values()) > 1
    ):
        raise CommandError(
            "ERR not applied: this database has a store; use one key per transaction"
        )
    client.charge(len(transaction.commands))
    watched = [[raw, version] for (_, raw), version in transaction.watched.items()]
    if len(parts) == 1:
        ((slot, part),) = parts.items()
        if (replies := await _run_part(client, part, watched)) is None:
            return None
        return await _assemble(client, transaction, {slot: iter(replies)})
    results = await _run_batch(client, transaction)
    # A key that is unchanged after the reads was unchanged during them. Writes would need a lock.
    for raw, version in watched:
        if version != await process(client, raw, "cache.resp.version"):
            return None
    return await _assemble(client, transaction, results)


async def _run_part(
    client: Client, part: SlotCommands, watched: list[list[bytes]]
) -> list[Reply] | None:
    limits = client.shared.config.limits
    context = [client.wall(), limits.value_bytes_max, limits.resp_output_bytes_max]
    context.append(client.shared.keyspace.is_replicated)
    keys = [to_key(raw) for raw in part.keys]
    packed = await client.map._execute_together(keys, RUN, part.commands, watched, context)
    return None if packed is None else [unpack(reply) for reply in packed]


async def _run_batch(client: Client, transaction: Transaction) -> dict[int, Iterator[Reply]]:
    """Run the slots of a batch concurrently. After a failure, no more of them start."""
    results: dict[int, Iterator[Reply]] = {}
    errors: list[CacheError] = []
    size = 0

    waiting = iter([slot for slot, part in transaction.parts.items() if part.commands])

    async def work() -> None:
        nonlocal size
        while not errors and (slot := next(waiting, None)) is not None:
            try:
                replies = await _run_part(client, transaction.parts[slot], watched=[]) or []
                size += size_bytes(replies)
                _check_reply(client, size)
                results[slot] = iter(replies)
            except CacheError as error:
                errors.append(error)
            await asyncio.sleep(0)  # A lone member would run all parts without a pause.

    await asyncio.gather(*(work() for _ in range(min(CONCURRENT_MAX, len(transaction.parts)))))
    if errors and (results or any(isinstance(error, IndeterminateError) for error in errors)):
        raise IndeterminateError(f"a part of the transaction failed: {errors[0]}")
    if errors:
        raise errors[0]
    return results


async def _assemble(
    client: Client, transaction: Transaction, results: Mapping[int, Iterator[Reply]]
) -> list[Reply]:
    """Order the replies of the slots, and run the commands without keys."""
    replies: list[Reply] = []
    size = size_bytes(replies)
    for words, slots in transaction.commands:
        if slots:
            shares = {one: next(results[one]) for one in dict.fromkeys(slots)}
            replies.append(_merge(shares, slots))
        else:
            replies.append(await _run_without_keys(client, words))
        size += size_bytes(replies[-1])
        _check_reply(client, size)
    return replies


async def _run_without_keys(client: Client, words: list[bytes]) -> Reply:
    await asyncio.sleep(0)  # The previous `PUBLISH` may have served many subscribers.
    try:
        return await _finish(_WITHOUT_KEYS[words[0].lower()](client, words))
    except CommandError as error:
        return ErrorReply(str(error))
    except CacheError as error:
        return ErrorReply(f"ERR {error}")


def _merge(shares: Mapping[int, Any], slots: list[int]) -> Reply:  # Any: replies of one type
    """Combine the slots' replies to one command: add counts, and put values in the keys' order."""
    first: Reply = shares[slots[0]]
    if len(shares) > 1 and isinstance(first, list):
        values = {slot: iter(share) for slot, share in shares.items()}
        return [next(values[slot]) for slot in slots]
    return sum(shares.values()) if isinstance(first, int) else first


def _check_reply(client: Client, size: int) -> None:
    if size > (limit := client.shared.config.limits.resp_output_bytes_max):
        raise IndeterminateError(f"the replies are over limits.resp_output_bytes_max={limit}")


async def _finish(reply: Reply | Coroutine[Any, Any, Reply]) -> Reply:
    return await reply if isinstance(reply, Coroutine) else reply


_row = partial(command, group="transactions")

COMMANDS: Final = (
    _row("discard", 1, discard, "2.0.0", "Abandon the transaction.", "fast"),
    _row("exec", 1, exec_, "1.2.0", "Run the queued commands."),
    _row("multi", 1, multi, "1.2.0", "Queue the following commands.", "fast"),
    _row("unwatch", 1, unwatch, "2.2.0", "Stop watching all keys.", "fast"),
    _row("watch", -2, watch, "2.2.0", "Make EXEC fail if keys change.", "fast", keys=ALL_KEYS),
)
