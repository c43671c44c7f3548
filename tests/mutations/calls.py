"""Planted mutations of calls that find their way: past the dead, round a cut, to the next owner."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import LOADS, Mutation

RPC: Final = "cluster/transport/rpc.py"
MEMBERS: Final = "cluster/membership/members.py"
LOADER: Final = "cluster/loads/caller.py"
FORWARDING: Final = "cluster/routing/forwarding.py"
CLIENT: Final = "cluster/client/site.py"
HOSTED: Final = "cluster/raft/group_replica.py"

SILENT_OWNER: Final = "tests/integration/cluster/test_silent_owner.py"
LOAD_TESTS: Final = "tests/integration/structures/test_loads.py"
DETOURS: Final = "tests/integration/cluster/test_detours.py"

CALL_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "calls: a member that is known to be dead is called again",
        RPC,
        "            if self._dead and to in self._dead and not anybody:",
        "            if self._closed:",
        SILENT_OWNER,
    ),
    Mutation(
        "calls: a suspect that the table dropped is waited for",
        MEMBERS,
        "            is_dropped = bool(listed) and member.id not in listed",
        "            is_dropped = False",
        "tests/unit/cluster/membership/test_members.py",
    ),
    Mutation(
        "calls: a client follows one member, which may be the dead one",
        CLIENT,
        "FOLLOWED: Final = 2\n",
        "FOLLOWED: Final = 1\n",
        SILENT_OWNER,
    ),
    Mutation(
        "calls: a consistent call waits for the former leader",
        HOSTED,
        "                if asked != leader and not call.done():",
        "                if asked == leader and not call.done():",
        SILENT_OWNER,
    ),
    Mutation(
        "loads: a silent owner ends them",
        LOADER,
        "                    if not isinstance(error, NO_RESPONSE):\n                        raise\n",
        "                    raise\n",
        LOAD_TESTS,
    ),
    Mutation(
        "loads: what another owner gave a lease for is dropped in silence",
        LOADS,
        "            is_overtaken = message.epoch == ownership.epoch",
        "            is_overtaken = True",
        LOAD_TESTS,
    ),
    Mutation(
        "loads: what was written since is loaded again",
        LOADS,
        "            is_overtaken = message.epoch == ownership.epoch",
        "            is_overtaken = False",
        LOAD_TESTS,
    ),
    Mutation(
        "forwarding: for ever, also when the member can be reached again",
        FORWARDING,
        "            self._rpc.connect(address)\n",
        "",
        DETOURS,
    ),
    Mutation(
        "forwarding: whatever a stranger asks for",
        FORWARDING,
        "        if type(request) not in kinds:",
        "        if type(request) is ForwardRequest:",
        DETOURS,
    ),
)
