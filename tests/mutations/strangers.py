"""Planted mutations of authentication, on streams and on the Redis port."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    assign,
    condition,
    skip,
)

SEAL_TESTS: Final = "tests/unit/cluster/transport/test_seals.py"
RESP_TESTS: Final = "tests/integration/servers/test_resp_limits.py"

STRANGER_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "strangers: a stream is not authenticated after its handshake",
        "Connection._greet",
        skip("if stream_keys"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: a record verifies whatever its tag",
        "Opener.open",
        condition("compare_digest", "not tag"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: whoever answers at an address gets the calls for its member",
        "Link.established",
        assign("is_elsewhere", "False"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: commands of a refused transaction are executed",
        "execute",
        skip("is_skipping name"),
        RESP_TESTS,
    ),
    Mutation(
        "strangers: a web page executes commands on the Redis port",
        "BROWSER_WORDS",
        assign("BROWSER_WORDS", "(b'post',)"),
        RESP_TESTS,
    ),
)
