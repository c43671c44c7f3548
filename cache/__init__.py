"""An embedded, clustered cache and data grid: `cache.open("cluster://127.0.0.1:7400/users")`.

Most names are imported on first use, so that `import cache` is fast.
"""

from typing import TYPE_CHECKING

from cache.errors import (
    BatchError,
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    ConnectionLostError,
    CorruptStorageError,
    Fatal,
    ForkedProcessError,
    IndeterminateError,
    JoinRefusedError,
    KeyConflictError,
    LoaderError,
    LockLostError,
    LockTimeoutError,
    MovedError,
    NoQuorumError,
    NotLeaderError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    ProcessorError,
    RejectedError,
    RemoteProtocolError,
    ResultLostError,
    RunCancelledError,
    SessionLostError,
    SignatureError,
    StorageError,
    StorageFullError,
    StorageMismatchError,
    StoreError,
    TaskFailedError,
    TooLargeError,
    UnavailableError,
    UnknownProcessorError,
    UnknownRunError,
    UsageError,
    WrongLoopError,
    WrongTypeError,
)
from cache.runtime.exports import lazily
from cache.runtime.version import __version__ as __version__
from cache.values.durations import DEFAULT

if TYPE_CHECKING:
    from cache.api import Cache
    from cache.decorator import Cached, CacheInfo, cached
    from cache.durable.ready import CommandError, HttpClientError, HttpError
    from cache.features.collections.handles import Hash, List, Set, SortedSet
    from cache.features.events import EntryEvent, EntryEvents, EventsMissed
    from cache.features.loads.results import Loaded
    from cache.features.locks import Lock, LockToken
    from cache.features.pending import Pending
    from cache.features.pipelines import Pipeline
    from cache.features.processors import MutableEntry
    from cache.features.queries.conditions import AtLeast, AtMost, Between, LessThan, MoreThan
    from cache.features.stores.config import MapStore, StoreConfig
    from cache.features.topics.plain import Topic, TopicCounts, TopicMessage
    from cache.features.topics.reliable import BEGINNING, ReliableMessage, ReliableTopic
    from cache.store.policies import MapPolicy
    from cache.sync import SyncCache, SyncLock
    from cache.urls import open_cache as open  # noqa: A004  # `cache.open`, as `gzip.open`
    from cache.values.entries import CacheEntry, CacheStats
    from cache.values.serializers import SignedPickle
    from cache.values.value_types import ValueType


__all__ = [
    "BEGINNING",
    "DEFAULT",
    "AtLeast",
    "AtMost",
    "BatchError",
    "Between",
    "Cache",
    "CacheEntry",
    "CacheError",
    "CacheInfo",
    "CacheStats",
    "Cached",
    "ClosedError",
    "CodecError",
    "CommandError",
    "ConfigError",
    "ConnectionLostError",
    "CorruptStorageError",
    "EntryEvent",
    "EntryEvents",
    "EventsMissed",
    "Fatal",
    "ForkedProcessError",
    "Hash",
    "HttpClientError",
    "HttpError",
    "IndeterminateError",
    "JoinRefusedError",
    "KeyConflictError",
    "LessThan",
    "List",
    "Loaded",
    "LoaderError",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "LockToken",
    "MapPolicy",
    "MapStore",
    "MoreThan",
    "MovedError",
    "MutableEntry",
    "NoQuorumError",
    "NotLeaderError",
    "NotOwnerError",
    "OperationTimeoutError",
    "OverloadedError",
    "Pending",
    "Pipeline",
    "ProcessorError",
    "RejectedError",
    "ReliableMessage",
    "ReliableTopic",
    "RemoteProtocolError",
    "ResultLostError",
    "RunCancelledError",
    "SessionLostError",
    "Set",
    "SignatureError",
    "SignedPickle",
    "SortedSet",
    "StorageError",
    "StorageFullError",
    "StorageMismatchError",
    "StoreConfig",
    "StoreError",
    "SyncCache",
    "SyncLock",
    "TaskFailedError",
    "TooLargeError",
    "Topic",
    "TopicCounts",
    "TopicMessage",
    "UnavailableError",
    "UnknownProcessorError",
    "UnknownRunError",
    "UsageError",
    "ValueType",
    "WrongLoopError",
    "WrongTypeError",
    "cached",
    "open",
]


__getattr__, __dir__ = lazily(
    __name__,
    {
        "decorator": "CacheInfo Cached cached",
        "values.entries": "CacheEntry CacheStats",
        "features.collections.handles": "Hash List Set SortedSet",
        "features.events": "EntryEvent EntryEvents EventsMissed",
        "features.locks": "Lock LockToken",
        "features.pending": "Pending",
        "features.pipelines": "Pipeline",
        "features.processors": "MutableEntry",
        "features.queries.conditions": "AtLeast AtMost Between LessThan MoreThan",
        "features.stores.config": "MapStore StoreConfig",
        "features.topics.plain": "Topic TopicCounts TopicMessage",
        "features.topics.reliable": "BEGINNING ReliableMessage ReliableTopic",
        "features.loads.results": "Loaded",
        "api": "Cache",
        "urls": "open=open_cache",
        "values.serializers": "SignedPickle",
        "store.policies": "MapPolicy",
        "sync": "SyncCache SyncLock",
        "values.value_types": "ValueType",
        "durable.ready": "CommandError HttpClientError HttpError",
    },
)
