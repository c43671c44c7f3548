"""An embedded, clustered cache and data grid: `cache.open("cluster://127.0.0.1:7400/users")`.

Most names are imported on first use, so that `import cache` is fast.
"""

from typing import TYPE_CHECKING

from cache.durations import DEFAULT
from cache.errors import (
    BatchError,
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    ConnectionLostError,
    ForkedProcessError,
    IndeterminateError,
    JoinRefusedError,
    LoaderError,
    LockLostError,
    LockTimeoutError,
    NoQuorumError,
    NotLeaderError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    ProcessorError,
    RejectedError,
    RemoteProtocolError,
    ResultLostError,
    SignatureError,
    UnavailableError,
    UnknownProcessorError,
    WrongLoopError,
    WrongTypeError,
)

if TYPE_CHECKING:
    from cache.cluster.opened import ClusterCache
    from cache.decorator import Cached, CacheInfo, cached
    from cache.flights import Loaded
    from cache.interface import Cache, CacheEntry, CacheStats
    from cache.local import LocalCache, NullCache
    from cache.native.choice import accelerated
    from cache.opening import open_cache as open  # noqa: A004  # `cache.open`, as `gzip.open`
    from cache.serializers import SignedPickle
    from cache.sync import SyncCache, SyncLock
    from cache.value_types import ValueType

__version__ = "0.1.0"

__all__ = [
    "DEFAULT",
    "BatchError",
    "Cache",
    "CacheEntry",
    "CacheError",
    "CacheInfo",
    "CacheStats",
    "Cached",
    "ClosedError",
    "ClusterCache",
    "CodecError",
    "ConfigError",
    "ConnectionLostError",
    "ForkedProcessError",
    "IndeterminateError",
    "JoinRefusedError",
    "Loaded",
    "LoaderError",
    "LocalCache",
    "LockLostError",
    "LockTimeoutError",
    "NoQuorumError",
    "NotLeaderError",
    "NotOwnerError",
    "NullCache",
    "OperationTimeoutError",
    "OverloadedError",
    "ProcessorError",
    "RejectedError",
    "RemoteProtocolError",
    "ResultLostError",
    "SignatureError",
    "SignedPickle",
    "SyncCache",
    "SyncLock",
    "UnavailableError",
    "UnknownProcessorError",
    "ValueType",
    "WrongLoopError",
    "WrongTypeError",
    "accelerated",
    "cached",
    "open",
]


def __getattr__(name: str) -> object:
    homes = {
        "Cache": ("cache.interface", "Cache"),
        "CacheEntry": ("cache.entries", "CacheEntry"),
        "CacheInfo": ("cache.decorator", "CacheInfo"),
        "CacheStats": ("cache.entries", "CacheStats"),
        "ClusterCache": ("cache.cluster.opened", "ClusterCache"),
        "Loaded": ("cache.flights", "Loaded"),
        "SignedPickle": ("cache.serializers", "SignedPickle"),
        "ValueType": ("cache.value_types", "ValueType"),
        "Cached": ("cache.decorator", "Cached"),
        "LocalCache": ("cache.local", "LocalCache"),
        "NullCache": ("cache.local", "NullCache"),
        "SyncCache": ("cache.sync", "SyncCache"),
        "SyncLock": ("cache.sync", "SyncLock"),
        "accelerated": ("cache.native.choice", "accelerated"),
        "cached": ("cache.decorator", "cached"),
        "open": ("cache.opening", "open_cache"),
    }
    if name not in homes:
        raise AttributeError(f"module 'cache' has no attribute {name!r}")
    from importlib import import_module  # noqa: PLC0415  # Keeps `import cache` fast.

    module, own_name = homes[name]
    found: object = getattr(import_module(module), own_name)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
