"""The requests of a `RaftDatabase` to the leader, and the encoding of operations and their outcomes.

A *parcel* is an encoded batch or its outcomes. It travels in pieces, so as not to delay heartbeats.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final, TypeVar, get_type_hints

import msgspec

from cache.cluster.net.messages import exact_decoder
from cache.database import jobs as data
from cache.database.jobs.operation import Operation
from cache.errors import CacheError, RemoteProtocolError

# Any: the results of operations of all kinds.

T = TypeVar("T")

PIECE_BYTES: Final = 128 * 1024
"""Bytes in one message or entry. A heartbeat may queue behind one piece of each caller."""


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Upload(_Message, frozen=True, tag=1):
    """A piece of a batch, other than the last. The response is empty."""

    parcel: int
    offset: int
    data: bytes


class ApplyBatch(_Message, frozen=True, tag=2):
    """The last piece of a batch, which is to be applied. The response is `BatchApplied`."""

    piece: Upload
    caller: int
    ticket: int | None
    """Admits one batch, in one term, so that a delayed one cannot follow a later one. None: a long query."""
    bytes_max: int | None
    """See `AppConfig.raft_bytes_max`."""


class BatchApplied(_Message, frozen=True):
    """The first piece of the outcomes. With a size of 0, nothing was applied: send the batch again."""

    ticket: int
    """The ticket of the caller's next batch."""
    size: int = 0
    data: bytes = b""


class Download(_Message, frozen=True, tag=3):
    """Read a further piece of the outcomes. The response is that piece, or empty if they are gone."""

    parcel: int
    offset: int


class WatchNews(_Message, frozen=True, tag=4):
    """Wait while `Writer.news` is this. The response is its new value."""

    news: int


class Pulse(_Message, frozen=True, tag=5):
    """Store a worker's pulse. The response has those of `workers`, without the dead."""

    worker: str
    count: int
    workers: list[str]


Request = Upload | ApplyBatch | Download | WatchNews | Pulse

encode: Final = msgspec.msgpack.Encoder().encode
decode_request: Final[Callable[[bytes], Request]] = exact_decoder(
    Request, "a request for a database"
)
decode_applied: Final = exact_decoder(BatchApplied, "the outcome of a batch")
decode_pulses: Final = exact_decoder(dict[str, int], "pulses")
decode_news: Final = exact_decoder(int, "news")

_decode_named: Final = exact_decoder(list[tuple[str, msgspec.Raw]], "a list of named values")


def encode_batch(operations: Sequence[Operation[Any]]) -> bytes:
    """Return the parcel of a batch."""
    return encode([(type(one).__name__, one) for one in operations])


def decode_batch(parcel: bytes) -> list[Operation[Any]]:
    """Undo `encode_batch`, or raise `RemoteProtocolError`."""
    return [_operation_decoder(name)(raw) for name, raw in _decode_named(parcel)]


def encode_outcomes(outcomes: Sequence[Any]) -> bytes:
    """Return the parcel of results and errors."""
    return encode(
        [
            (type(one).__name__, str(one)) if isinstance(one, CacheError) else ("", one)
            for one in outcomes
        ]
    )


def decode_outcomes(parcel: bytes, operations: Sequence[Operation[Any]]) -> list[Any]:
    """Undo `encode_outcomes` for the outcomes of `operations`."""
    return [
        _error(name)(msgspec.msgpack.decode(raw)) if name else _result_decoder(type(one))(raw)
        for one, (name, raw) in zip(operations, _decode_named(parcel), strict=True)
    ]


def operation_types() -> dict[str, type[Operation[Any]]]:
    """Return the operations by name. A member has only those of this library."""
    for module in pkgutil.iter_modules(data.__path__, f"{data.__name__}."):
        importlib.import_module(module.name)
    family = set(_family(Operation, data.__name__))
    by_name = {one.__name__: one for one in family}
    assert len(by_name) == len(family), "an operation travels under its name"
    return by_name


@cache
def _operation_decoder(name: str) -> Any:
    if (kind := operation_types().get(name)) is None:
        raise RemoteProtocolError(f"no operation is named {name[:80]!r}")
    return exact_decoder(kind, f"an operation {name}")


@cache
def _result_decoder(kind: type[Operation[Any]]) -> Any:
    result = get_type_hints(kind.apply)["return"]
    return exact_decoder(result, f"the result of {kind.__name__}")


def _error(name: str) -> type[CacheError]:
    return next((one for one in _family(CacheError, "cache") if one.__name__ == name), CacheError)


def _family(base: type[T], package: str) -> Iterator[type[T]]:
    for kind in base.__subclasses__():
        if kind.__module__.startswith(f"{package}."):
            yield kind
            yield from _family(kind, package)
