"""The operations that a table does in its own way, because it has neither SQL nor records.

Any other runs its own `apply` on `TableRows`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from cache.backends.local.rows import TableRows, carried
from cache.backends.local.store import EmptyStore
from cache.features.entries.operations import DropEntry, Remove
from cache.features.entries.wide import Clear, Invalidate, Scan, Size
from cache.features.loads.operations import (
    BeginLoad,
    BeginOwnLoad,
    EndLoad,
    LoadFound,
    LoadGranted,
    ReserveLoad,
    RevokeLoads,
    Running,
    StoreReserved,
)
from cache.features.queries.indexes import Build, Candidates, Find, Unbuild
from cache.store.eviction import Count
from cache.store.rows import Totals
from cache.values.codec import decode_key, encode_key, require_plain
from cache.values.keys import Key, has_prefix

# -- one key -----------------------------------------------------------------------------------


def _remove(rows: TableRows, remove: Remove, now: float) -> bytes | None:
    if remove.returns_value and (held := rows.get(remove.at, now)) is not None:
        require_plain(held.value)  # No transaction would undo the removal.
    return remove.apply(rows, now)  # type: ignore[arg-type]  # It needs only `TableRows`.


def _forget(rows: TableRows, forget: DropEntry, now: float) -> bool:
    if forget.keeps_load:
        return rows.store.delete(decode_key(forget.at[1]), now) is not None
    return rows.remove(forget.at, now) is not None


# -- loads -------------------------------------------------------------------------------------


def _begin_load(rows: TableRows, begin: BeginLoad, now: float) -> LoadFound | LoadGranted | Running:
    key = decode_key(begin.at[1])
    if key in rows.store.entries and (kept := rows.store.peek(key, now)) is not None:
        is_fresh = begin.min_ttl < math.inf and kept[1] - now >= begin.min_ttl
        if is_fresh and (value := carried(kept)) != begin.unreadable:
            return LoadFound(value)
    return rows.leases.begin(key, begin, now)


def _end_load(rows: TableRows, end: EndLoad, now: float) -> bool:
    key = decode_key(end.at[1])
    is_current, stores = rows.leases.end(key, end)
    if stores and end.value is not None:
        rows.put_key(key, end.value, rows.store.expires_at(end.ttl, now), end.tags, now)
    return is_current


def _reserve(rows: TableRows, reserve: ReserveLoad, now: float) -> int:
    if isinstance(rows.store, EmptyStore):  # A transaction would reuse its result.
        return 0
    return rows.leases.reserve(decode_key(reserve.at[1]), reserve, now)


def _store_reserved(rows: TableRows, end: StoreReserved, now: float) -> bool:
    lease = rows.leases.running.get(decode_key(end.at[1]))
    return lease is not None and lease.right == end.right and _end_load(rows, end, now)


def _revoke_loads(rows: TableRows, revoke: RevokeLoads, now: float) -> None:
    rows.leases.revoke(revoke.prefix.decode())


# -- all keys ----------------------------------------------------------------------------------


def _keys(rows: TableRows, prefix: bytes, now: float) -> list[Key]:
    rows.store.purge(now)
    start = prefix.decode()
    return [key for key in rows.store.snapshot() if has_prefix(key, start)]


def _scan(rows: TableRows, scan: Scan, now: float) -> tuple[list[bytes], None]:
    return list(map(encode_key, _keys(rows, scan.prefix, now))), None


def _find(rows: TableRows, find: Find, now: float) -> Candidates:
    """Return every key, because a caller may change any object that it has stored."""
    return [(encode_key(key), None) for key in _keys(rows, b"", now)]


def _count(rows: TableRows, count: Count | Size, now: float) -> Totals:
    store = rows.store
    return Totals(len(store.entries), store.size_bytes, store.expired, store.evictions)


def _size(rows: TableRows, size: Size, now: float) -> tuple[Totals, float]:
    rows.store.purge(now)
    return _count(rows, size, now), math.inf


def _clear(rows: TableRows, clear: Clear, now: float) -> tuple[int, None]:
    rows.leases.revoke(clear.prefix.decode())
    if not clear.prefix:
        return rows.store.clear(now), None
    keys = _keys(rows, clear.prefix, now)
    return sum(rows.store.delete(key, now) is not None for key in keys), None


def _invalidate(rows: TableRows, invalidate: Invalidate, now: float) -> tuple[int, bool]:
    rows.leases.invalidate(invalidate.tags)
    keys = [key for tag in invalidate.tags for key in rows.store.tagged(tag)]
    for key in keys:
        rows.leases.running.pop(key, None)
    return sum(rows.store.delete(key, now, "invalidated") is not None for key in keys), False


# Any: the operation, whose class is the key.
OWN_WAYS: Final[Mapping[type, Callable[[TableRows, Any, float], object]]] = {
    Remove: _remove,
    DropEntry: _forget,
    BeginLoad: _begin_load,
    BeginOwnLoad: _begin_load,
    EndLoad: _end_load,
    ReserveLoad: _reserve,
    StoreReserved: _store_reserved,
    RevokeLoads: _revoke_loads,
    Scan: _scan,
    Find: _find,
    Build: lambda *_: True,
    Unbuild: lambda *_: None,
    Count: _count,
    Size: _size,
    Clear: _clear,
    Invalidate: _invalidate,
}
