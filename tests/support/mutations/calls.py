"""Planted mutations of calls that avoid dead members and reach the next owner."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    condition,
    skip,
)

SILENT_OWNER: Final = "tests/integration/cluster/test_silent_owner.py"
TUNNELS: Final = "tests/unit/cluster/net/test_tunnel.py"
DETOURS: Final = "tests/integration/cluster/test_detours.py"

CALL_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "calls: a member that is known to be dead is called again",
        "RpcEndpoint.send",
        condition("dead", "self._closed"),
        "tests/unit/cluster/net/test_rpc.py::test_calls_to_a_dead_member_fail_at_once",
    ),
    Mutation(
        "calls: a consistent call waits for the former leader",
        "HostedGroup.note_leader",
        condition("done", "addressee == leader and (not call.done())"),
        f"{SILENT_OWNER}::test_a_consistent_call_goes_to_the_next_leader[simulated]",
    ),
    Mutation(
        "detours: a replaced connection is still served",
        "RpcEndpoint._end_replaced",
        skip("end"),
        f"{DETOURS}::test_a_relayed_clear_that_was_repeated_elsewhere_removes_nothing_later",
    ),
    Mutation(
        "detours: a tunnel leads to any address",
        "RpcEndpoint._relay",
        condition("members", "False"),
        f"{TUNNELS}::test_a_tunnel_leads_only_to_a_member",
    ),
)
