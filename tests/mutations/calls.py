"""Planted mutations of calls that avoid dead members and cut links, and reach the next owner."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    condition,
    skip,
)

SILENT_OWNER: Final = "tests/integration/cluster/test_silent_owner.py"
LOAD_TESTS: Final = "tests/integration/structures/test_loads.py"
DETOURS: Final = "tests/integration/cluster/test_detours.py"

CALL_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "calls: a member that is known to be dead is called again",
        "RpcEndpoint.call",
        condition("dead", "self._closed"),
        SILENT_OWNER,
    ),
    Mutation(
        "calls: a suspect that the table dropped is waited for",
        "MemberList.dead_addresses",
        assign("is_dropped id", "False"),
        "tests/unit/cluster/membership/test_members.py",
    ),
    Mutation(
        "calls: a client follows one member, which may be the dead one",
        "FOLLOWED",
        assign("FOLLOWED", "1"),
        SILENT_OWNER,
    ),
    Mutation(
        "calls: a consistent call waits for the former leader",
        "GroupReplica.hear",
        condition("done", "asked == leader and (not call.done())"),
        SILENT_OWNER,
    ),
    Mutation("loads: a silent owner ends them", "Loader._load", always("NO_RESPONSE"), LOAD_TESTS),
    Mutation(
        "loads: what another owner gave a lease for is dropped in silence",
        "LoadService._on_end",
        assign("is_overtaken", "True"),
        LOAD_TESTS,
    ),
    Mutation(
        "loads: what was written since is loaded again",
        "LoadService._on_end",
        assign("is_overtaken", "False"),
        LOAD_TESTS,
    ),
    Mutation(
        "forwarding: for ever, also when the member can be reached again",
        "Detours.forwarder",
        skip("connect"),
        DETOURS,
    ),
    Mutation(
        "forwarding: whatever a stranger asks for",
        "serve_forwarding",
        condition("request", "type(request) is ForwardRequest"),
        DETOURS,
    ),
)
