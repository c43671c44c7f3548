"""Planted mutations of what keeps strangers out: authenticated streams, and the Redis port."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation

CONNECTION: Final = "cluster/transport/connection.py"
HANDSHAKE: Final = "cluster/transport/handshake.py"
LINK: Final = "cluster/transport/link.py"
SEALS: Final = "cluster/transport/seals.py"

SEAL_TESTS: Final = "tests/unit/cluster/transport/test_seals.py"
HANDSHAKE_TESTS: Final = "tests/unit/cluster/transport/test_handshake.py"
RESP_TESTS: Final = "tests/integration/servers/test_resp_limits.py"

STRANGER_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "strangers: a stream is not authenticated after its handshake",
        CONNECTION,
        "            if not self._is_private and (keys",
        "            if self._is_private and (keys",
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: frames that come with the last greeting are served",
        CONNECTION,
        "        self._dispatch = self._refuse_unsealed  # Until",
        "        self._dispatch = self.receive  # Until",
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: a record verifies whatever its tag",
        SEALS,
        "            if not hmac.compare_digest(tag, self._hash.digest()):",
        "            if not tag:",
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: both directions of a stream have one key",
        HANDSHAKE,
        "return self._stream_key(self._role, self._common), self._stream_key(other, self._common)",
        "return (self._stream_key(Side.INITIATOR, self._common),) * 2",
        HANDSHAKE_TESTS,
    ),
    Mutation(
        "strangers: whoever answers at an address gets the calls for its member",
        LINK,
        "        self._is_elsewhere = bool(peer.address) and peer.address != self.address\n",
        "        self._is_elsewhere = False\n",
        SEAL_TESTS,
    ),
    Mutation(
        "strangers: commands of a refused transaction are executed",
        "cluster/resp/dispatch.py",
        '        client.is_skipping = name == b"multi"\n',
        "",
        RESP_TESTS,
    ),
    Mutation(
        "strangers: a web page executes commands on the Redis port",
        "cluster/resp/connection.py",
        'BROWSER_WORDS: Final = (b"post", b"host:")',
        'BROWSER_WORDS: Final = (b"post",)',
        RESP_TESTS,
    ),
)
