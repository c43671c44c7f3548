"""A request is misdirected if it needs an owner, and the table names another one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, Final

import pytest

from cache.cluster.ids import Address
from cache.cluster.maps.messages import Get, GetMany, Pipelined
from cache.cluster.replication.messages import RetireBackup
from cache.cluster.routing.misdirected import is_misdirected
from cache.cluster.topics.messages import ReadTopic
from cache.cluster.wire.encoding import encode_message

ANN: Final = Address("127.0.0.1:1")
TABLE: Final[Any] = SimpleNamespace(  # Any: it has only the fields that are read
    owners=["ann", "bob", None], addresses={"ann": ANN, "bob": Address("127.0.0.1:2")}
)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (Get("users", 0, b"k", False), False),
        (Get("users", 1, b"k", False), True),
        (Get("users", 1, b"k", True), False),
        (Get("users", 2, b"k", False), False),
        (GetMany("users", [0, 1], [b"k", b"k"], False), True),
        (Pipelined([encode_message(Get("users", 1, b"k", False))]), True),
        (ReadTopic("news", 1, None, 1, 1.0), True),
        (RetireBackup([1]), False),
    ],
)
def test_only_a_request_for_an_owner_is_misdirected(message: object, *, expected: bool) -> None:
    assert expected == is_misdirected(TABLE, ANN, message)
