"""Planted mutations of what clients and stores could do to a cluster."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation

MEMBERSHIP: Final = "cluster/membership/service.py"
RPC: Final = "cluster/transport/rpc.py"

CLIENT_TESTS: Final = "tests/integration/structures/test_client.py"
MEMBERSHIP_TESTS: Final = "tests/unit/cluster/membership/test_service.py"
RPC_TESTS: Final = "tests/unit/cluster/transport/test_rpc.py"

CLIENT_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "clients: members need one of their places",
        RPC,
        "        if caller.member:\n            if len(self._inbound)",
        "        if not caller:\n            if len(self._inbound)",
        CLIENT_TESTS,
    ),
    Mutation(
        "clients: silent streams keep everybody out",
        RPC,
        "            next(iter(self._newcomers)).end(",
        "            connection.end(",
        RPC_TESTS,
    ),
    Mutation(
        "membership: a member that is not let in begins a cluster of its own",
        MEMBERSHIP,
        "                self._refuse_to_split(answers)\n",
        "",
        MEMBERSHIP_TESTS,
    ),
)
