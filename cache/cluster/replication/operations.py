"""Operations and their outcomes as bytes. Only those of this list run for a caller."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

from cache.cluster.net.messages import exact_decoder
from cache.cluster.replication.gather import Gather
from cache.features import events, locks
from cache.features.collections.operations import CollectionOperation
from cache.features.entries import operations as entries
from cache.features.entries import wide
from cache.features.imports.operations import Import
from cache.features.loads import operations as loads
from cache.features.queries import indexes as queries
from cache.features.redis import operations as resp
from cache.features.stores import operations as stores
from cache.features.topics import plain, reliable
from cache.store import eviction
from cache.store.operation import Operation, R

CallerOperation = (
    stores.KeyEdit
    | (entries.Get | entries.Renew | entries.Touch | entries.DropEntry)
    | (entries.Edits | entries.Removals)
    | (loads.BeginLoad | loads.BeginOwnLoad | loads.EndLoad)
    | (loads.ReserveLoad | loads.StoreReserved | loads.RevokeLoads)
    | (locks.Acquire | locks.RenewLock | locks.Release | locks.IsLocked)
    | (wide.Scan | wide.Size | wide.Clear | wide.Invalidate)
    | (eviction.Purge | eviction.Count | events.Follow | events.Unfollow | events.ReadChanges)
    | (queries.ListIndexes | queries.AddIndex | queries.RemoveIndex)
    | (queries.Build | queries.Unbuild | queries.Find | reliable.AppendMessage | reliable.ReadLog)
    | (plain.Publish | plain.Subscribe | plain.Unsubscribe | plain.Receive | plain.CountListeners)
    | (stores.Stage | stores.StageInMemory | stores.Adopt | stores.ReadPending | stores.FinishWrite)
    | (stores.Abort | stores.Postpone | stores.CountPending | stores.Take)
    | (resp.RunCommands | resp.ReadCommands | resp.RemoveCommands)
    | (Import | Gather)
    | CollectionOperation
)

decode_operation: Final[Callable[[bytes], Operation[Any]]] = exact_decoder(  # Any: of every result
    CallerOperation, "an operation"
)


def decode_result(operation: Operation[R], encoded: bytes) -> R:
    """Return the result of an operation, or raise `RemoteProtocolError`."""
    return _decoder_of(operation.result_type())(encoded)  # type: ignore[no-any-return]


@functools.cache
def _decoder_of(kind: object) -> Callable[[bytes], Any]:  # Any: a value of that type
    return exact_decoder(kind, "the result of this operation")
