"""A store gets no context variables, because database libraries keep a request's transaction in them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Literal

import pytest

import cache
from cache.cluster import MapStore, StoreConfig
from cache.keys import Key

TRANSACTION: Final[ContextVar[str | None]] = ContextVar("transaction", default=None)


class Table(MapStore):
    """Records the transaction in which each call begins, and then sets its own."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str | None]] = []

    def _record(self, method: str) -> None:
        self.calls.append((method, TRANSACTION.get()))
        TRANSACTION.set(method)

    async def load(self, key: Key) -> None:
        self._record("load")

    async def store(self, key: Key, value: object, version: int) -> None:
        self._record("store")

    async def delete(self, key: Key, version: int) -> None:
        self._record("delete")


@pytest.mark.parametrize("write", ["through", "behind"])
async def test_a_store_does_not_join_the_transaction_of_a_request(
    write: Literal["through", "behind"],
) -> None:
    table = Table()
    stores = {"users": StoreConfig(store=table, write=write)}
    users = cache.open("cluster://127.0.0.1:0/users?preset=local", stores=stores)
    token = TRANSACTION.set("request")
    try:
        await users.get("ada")  # This call also starts the member.
        await users.set("ada", 1)
    finally:
        TRANSACTION.reset(token)
        await users.close()

    assert [("load", None), ("store", None)] == table.calls
