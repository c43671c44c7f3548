"""Removes the keys of one `KEY_PREFIX`. Django names an entry `prefix:version:key`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from cache.features import all_keys
from cache.features.backend import run_each
from cache.features.entries.operations import DropEntry
from cache.features.loads.operations import RevokeLoads
from cache.features.views import View

NUMBER_STARTS: Final = "-0123456789"


async def clear_prefix(view: View, prefix: str, version: object, starts: Iterable[str]) -> None:
    """Remove the keys of `version` and of all numbered versions, and end their loads.

    Other text after `shop:` is the rest of a longer prefix, such as `shop:eu`, or a key of somebody else.
    Only `starts`, those of all the site's prefixes, tell the prefix `shop:2` from a version.
    """
    handle, backend = view.handle, view.handle.backend
    await revoke_loads(view, (f"{prefix}:{start}" for start in (*NUMBER_STARTS, f"{version}:")))
    versions = rf"(?:-?[0-9][0-9.]*|{re.escape(str(version))}):"
    longer = [one[len(prefix) + 1 :] for one in starts if one.startswith(f"{prefix}:")]
    spared = "".join(f"(?!{re.escape(one)}{versions})" for one in longer if one)
    is_own = re.compile(f"{re.escape(prefix)}:{spared}{versions}").match
    if not any(one.startswith(f"{version}:") for one in longer):
        await all_keys.clear(handle, f"{prefix}:{version}:")  # It is faster than the scan.
    async for _, keys in all_keys.scan(view, f"{prefix}:", None, all_keys.BATCH):
        own = (key for key in keys if isinstance(key, str) and is_own(key))
        handle.deletes += sum(await run_each(backend, [DropEntry(view.at(key)) for key in own]))


async def revoke_loads(view: View, starts: Iterable[str]) -> None:
    """Keep the running loads of keys with one of `starts` from storing their values."""
    backend = view.handle.backend
    parts = backend.parts(view.handle.name)
    await backend.run_parts([RevokeLoads(at, start.encode()) for start in starts for at in parts])
