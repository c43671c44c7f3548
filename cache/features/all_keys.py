"""Calls that involve all keys of a map: scans, counts, `clear` and the invalidation of tags."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cache.errors import ConfigError, require
from cache.features.backend import run_each
from cache.features.drivers import is_blocking
from cache.features.entries.operations import DropEntry, Get
from cache.features.entries.wide import Clear, Invalidate, Size
from cache.features.handle import Handle
from cache.features.loads.bypass import note_tags
from cache.features.loads.operations import RevokeLoads
from cache.features.views import View
from cache.store.eviction import Purge
from cache.values.codec import decode_keys, encode_key, is_collection
from cache.values.globs import check_pattern, key_matcher
from cache.values.keys import Key, check_tags, has_prefix

BATCH: Final = 1_000
BATCH_MAX: Final = 10_000
"""The default and the largest number of keys that a scan looks at in one step."""


async def scan(
    view: View, prefix: str, match: str | None, batch: int
) -> AsyncGenerator[tuple[Sequence[bytes], Sequence[Key]]]:
    """Yield the keys of a view that match, a page at a time, after their encodings in the whole map."""
    require(
        isinstance(prefix, str), "prefix", prefix, "must be text, which finds keys of bytes, too"
    )
    matches = None if match is None else key_matcher(check_pattern(match))
    async for page in view.handle.pages(view.prefix + prefix, check_batch(batch)):
        keys = decode_keys(page)
        if not view.prefix and matches is None:
            yield page, keys
            continue
        kept = {
            encoded: key
            for encoded, key in zip(page, map(view.inner, keys), strict=True)
            if has_prefix(key, prefix)  # A prefix that begins with NUL also finds integers.
            if matches is None or matches(encode_key(key))
        }
        yield [*kept], [*kept.values()]


async def values_of(
    handle: Handle, found: Mapping[bytes, bytes | None], batch: int
) -> AsyncIterator[tuple[bytes, bytes]]:
    """Yield the encoded keys that hold a value, each with it. Read those for which `found` has None."""
    backend, step, keys = handle.backend, min(batch, handle.values_at_once), []
    for key, value in found.items():
        if value is None:
            keys.append(key)
        else:
            yield key, value
    for first in range(0, len(keys), step):
        some = keys[first : first + step]
        reads = [Get(backend.locate(handle.name, key), is_use=False) for key in some]
        for entry, _ in await run_each(backend, reads):
            if entry is not None and not is_collection(entry.value):
                yield entry.key, entry.value
        if (first + step) % batch < step:
            await is_blocking()


async def size(handle: Handle) -> int:
    """Return the number of keys. It is a sum over the map's parts, not a snapshot at one instant."""
    backend = handle.backend
    sizes = await backend.run_parts([*map(Size, backend.parts(handle.name))])
    counts = [totals.entries for _, (totals, seconds) in sizes if seconds > 0]
    if len(counts) < len(sizes):
        doubtful = [one for one, (_, seconds) in sizes if seconds <= 0]
        purges = [Purge(one.at) for one in doubtful]
        while purges := [one for one, has_more in await backend.run_parts(purges) if has_more]:
            await is_blocking()
        counts += [totals.entries for _, (totals, _) in await backend.run_parts(doubtful)]
    return sum(counts)


async def clear(handle: Handle, prefix: str) -> int:
    """Remove the keys that begin with `prefix`, and return how many were present."""
    backend, count = handle.backend, 0
    clears = [Clear(part, 0, prefix.encode()) for part in backend.parts(handle.name)]
    while clears:
        done = await backend.run_parts(clears)
        count += sum(removed for _, (removed, _) in done)
        clears = [replace(one, after=after) for one, (_, after) in done if after is not None]
        await is_blocking()
    handle.deletes += count
    return count


async def forget_fingerprinted(handle: Handle, prefix: str, fingerprint: bytes) -> int:
    """Remove the keys with `prefix` whose values begin with `fingerprint`, and return how many."""
    backend, count = handle.backend, 0
    parts = backend.parts(handle.name)
    await backend.run_parts([RevokeLoads(part, prefix.encode()) for part in parts])
    async for page in handle.pages(prefix, BATCH):
        values = values_of(handle, dict.fromkeys(page), BATCH)
        keys = [key async for key, value in values if value.startswith(fingerprint)]
        forgets = [DropEntry(backend.locate(handle.name, key)) for key in keys]
        count += sum(await run_each(backend, forgets))
    handle.deletes += count
    return count


async def invalidate(handle: Handle, tags: Iterable[str]) -> int:
    """Remove every key that has one of `tags`, and return how many."""
    backend, checked, count = handle.backend, check_tags(tags), 0
    note_tags(checked)
    steps = [Invalidate(part, checked) for part in backend.parts(handle.name)]
    while steps:
        done = await backend.run_parts(steps)
        count += sum(removed for _, (removed, _) in done)
        steps = [step for step, (_, has_more) in done if has_more]
        await is_blocking()
    handle.deletes += count
    return count


def check_batch(batch: int) -> int:
    """Return the size of a scan's pages, or raise `ConfigError`."""
    if not isinstance(batch, int) or not 1 <= batch <= BATCH_MAX:
        raise ConfigError(f"batch={batch!r}: must be 1 to {BATCH_MAX}")
    return int(batch)
