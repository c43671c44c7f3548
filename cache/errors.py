"""The exceptions of this library, organised by whether the operation was applied. `cache` exports all.

    CacheError
        RejectedError           not applied, so it is safe to retry
            UnavailableError  OverloadedError  NoQuorumError  NotOwnerError  NotLeaderError
            LockTimeoutError  SessionLostError  StoreError  UnknownProcessorError
        IndeterminateError      may have been applied, so a retry may apply it twice
            OperationTimeoutError  ConnectionLostError  ResultLostError  BatchError
        ClosedError
            ForkedProcessError
        CodecError
            TooLargeError
        StorageError
            StorageFullError  StorageMismatchError  CorruptStorageError
        ConfigError  UsageError  WrongLoopError  WrongTypeError  SignatureError
        JoinRefusedError  RemoteProtocolError  LockLostError  LoaderError  ProcessorError
        TaskFailedError  RunCancelledError  UnknownRunError  KeyConflictError  MovedError
    Fatal                       an application raises it in a task

Other modules define only exceptions that the library catches itself, or that a ready-made task fails with.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final


class CacheError(Exception):
    """Base of every exception this library raises on purpose."""


class ConfigError(CacheError, ValueError):
    """A configuration field has a bad value; raised at construction and names the field."""


class ClosedError(CacheError):
    """The node, map or connection was closed (or never started)."""


class WrongLoopError(CacheError, RuntimeError):
    """An object was used from an event loop or thread other than its own."""


class ForkedProcessError(ClosedError):
    """The object belongs to the parent of this forked process and is closed in the child."""


class CodecError(CacheError, ValueError):
    """A key or value cannot be encoded or decoded, or is over its size limit."""


class TooLargeError(CodecError):
    """A value or a run exceeds a limit of `AppConfig`, or an entry exceeds `max_bytes` of `local://`."""


class RemoteProtocolError(CacheError):
    """One side broke a rule of the wire protocol, which usually closes their connection.

    An owner also raises it for a key or value over its own `limits`, if the caller has higher ones.
    """


class JoinRefusedError(CacheError):
    """A seed rejected this node: its cluster name, secret, partition count, version or clock differs.

    With `admit="ask"`, it also means that the request to join was rejected or has expired.
    """


class RejectedError(CacheError):
    """The operation was not applied anywhere; it is safe to retry."""


class NotOwnerError(RejectedError):
    """The receiving member does not own the partition, because the caller's table is outdated."""


class WrongTypeError(CacheError, TypeError):
    """The stored value has the wrong type for the operation. Nothing was changed."""


class SignatureError(CacheError):
    """A pickled value was not signed with a known key; it was not unpickled."""


class LoaderError(CacheError):
    """The factory of `get_or_set` failed on another member, with an exception that cannot be rebuilt here."""


class UnknownProcessorError(RejectedError):
    """The key's owner knows no function of that name; every member has to register it."""


class ProcessorError(CacheError):
    """A function run by `execute` raised an exception that cannot be rebuilt here; nothing was changed."""


class NotLeaderError(RejectedError):
    """The receiving member is not the leader of the group."""


class NoQuorumError(RejectedError):
    """Too few members or replicas are reachable for the configured quorum, or for an exact counter."""


class SessionLostError(RejectedError):
    """This node's session with a consensus group has ended. Everything that depended on it is lost."""


class OverloadedError(RejectedError):
    """A bounded queue is full; retry later or slow down."""


class StoreError(RejectedError):
    """The store behind a map failed. The write was not applied, or the read has no result."""


class UnavailableError(RejectedError):
    """The operation could not be started before its deadline (for example no owner was reachable)."""


class LockTimeoutError(RejectedError, TimeoutError):
    """The lock could not be acquired within `wait` seconds. The caller does not hold it."""


class LockLostError(CacheError):
    """The lease expired before the lock was released, so another caller may have held the lock."""


class IndeterminateError(CacheError):
    """The operation may or may not have been applied."""


class BatchError(IndeterminateError):
    """Some keys of a multi-key call failed; the others were applied.

    `failed` maps each key that failed to its error. A `RejectedError` there means that nothing was written to
    the key, an `IndeterminateError` that something was, or may have been. In a pipeline, a key may have
    several operations: `Pending.result` has the outcome of each.
    """

    def __init__(self, text: str, failed: Mapping[Any, Exception] = MappingProxyType({})) -> None:
        super().__init__(text)
        self.failed = dict(failed)  # Any: keys of type str, bytes or int


class OperationTimeoutError(IndeterminateError, TimeoutError):
    """The deadline passed after the operation had been sent."""


class ConnectionLostError(IndeterminateError, ConnectionError):
    """The connection broke after the operation had been sent."""


class ResultLostError(IndeterminateError):
    """A retry has reached an owner that no longer has the result of the first attempt.

    No later attempt can recover that result. Read the key before you repeat the call.
    """


NO_RESPONSE: Final = (IndeterminateError, NotOwnerError, UnavailableError)
"""The errors of an operation to which no owner or server responded."""


class StorageError(CacheError):
    """A file or the database of this library failed, or another process has it open.

    Unacknowledged writes may or may not be stored.
    """


class StorageFullError(StorageError):
    """The disk is full, or the store reached its limit. The store has stopped: free space and reopen it."""


class CorruptStorageError(StorageError):
    """Stored data is corrupt and was not returned. `record` identifies it."""

    def __init__(self, text: str, record: str = "") -> None:
        super().__init__(text)
        self.record = record


class StorageMismatchError(StorageError):
    """The store belongs to another cluster or node, or was written by a newer version of this library."""


class Fatal(Exception):  # noqa: N818  # Applications write `raise Fatal(…)`.
    """Raise this, or a subclass, in a task to fail it without a retry."""


class TaskFailedError(CacheError):
    """A run failed after its last attempt. `__cause__` is the exception of that attempt.

    A step or an entity raises it in place of an exception whose class is unknown in this process.
    """


class RunCancelledError(CacheError):
    """The run was cancelled, so it has no result."""


class UnknownRunError(CacheError, LookupError):
    """No run has this id. It was never submitted, or it ended and has been removed."""


class KeyConflictError(CacheError):
    """The key belongs to a call with other arguments. Nothing was changed."""


class MovedError(CacheError):
    """The work of the application is being moved to another store, or has moved. Nothing was changed."""


class UsageError(CacheError, RuntimeError):
    """A call is not allowed where it was made, for example a step outside a run. It is never retried."""


def require(condition: bool, field_name: str, value: object, rule: str) -> None:
    """Raise `ConfigError` unless the condition holds."""
    if not condition:
        raise ConfigError(f"{field_name}={value!r}: {rule}")
