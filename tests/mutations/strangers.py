"""Planted mutations of authentication, on streams and on the Redis port."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    assign,
    condition,
    returns,
    skip,
    swap,
)

SEAL_TESTS: Final = "tests/unit/cluster/transport/test_seals.py"
HANDSHAKE_TESTS: Final = "tests/unit/cluster/transport/test_handshake.py"
RESP_TESTS: Final = "tests/integration/servers/test_resp_limits.py"

STRANGER_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "strangers: a stream is not authenticated after its handshake",
        "Connection._greet",
        swap("not self._is_private", "self._is_private"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: frames that come with the last greeting are served",
        "Connection._seal",
        assign("dispatch", "self.receive"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: a record verifies whatever its tag",
        "Opener.open",
        condition("compare_digest", "not tag"),
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: both directions of a stream have one key",
        "Handshake.stream_keys",
        returns("(self._stream_key(Side.INITIATOR, self._common),) * 2", "stream_key"),
        HANDSHAKE_TESTS,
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
