"""Planted mutations of authentication, on streams and on the Redis port."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    assign,
    condition,
    skip,
)

SEAL_TESTS: Final = "tests/unit/cluster/net/test_signing.py"
RESP_TESTS: Final = "tests/integration/redis_port/test_resp_limits.py"

STRANGER_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "strangers: a stream is not authenticated after its handshake",
        "Connection._greet",
        skip("if is_private"),
        f"{SEAL_TESTS}::test_a_stranger_who_relays_a_handshake_gets_nothing_served",
    ),
    Mutation(
        "strangers: a record verifies whatever its tag",
        "Verifier.open",
        condition("compare_digest", "not tag"),
        f"{SEAL_TESTS}::test_anything_else_breaks_the_protocol",
    ),
    Mutation(
        "strangers: whoever answers at an address gets the calls for its member",
        "Link.established",
        assign("is_elsewhere", "False"),
        f"{SEAL_TESTS}::test_a_call_reaches_no_other_member_than_the_one_it_is_for",
    ),
    Mutation(
        "strangers: commands of a refused transaction are executed",
        "dispatch:_queue",
        skip("transaction ClientTransaction"),
        f"{RESP_TESTS}::test_commands_of_a_refused_transaction_are_not_executed",
    ),
    Mutation(
        "strangers: a web page executes commands on the Redis port",
        "BROWSER_WORDS",
        assign("BROWSER_WORDS", "(b'post',)"),
        f"{RESP_TESTS}::test_a_web_page_cannot_execute_commands",
    ),
    Mutation(
        "strangers: no limit on the bytes before AUTH",
        "UNAUTHENTICATED_BYTES_MAX",
        assign("UNAUTHENTICATED_BYTES_MAX", "2**40"),
        "tests/unit/ports/redis/test_connection.py::test_a_stranger_may_send_few_bytes",
    ),
)
