"""Planted mutations of a node's support for consensus: one-way messages, stored logs and disks."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    condition,
    drop,
    instead,
    never,
    skip,
    swap,
)

NOTICES: Final = "tests/unit/cluster/transport/test_notices.py"

STORED_TESTS: Final = "tests/unit/cluster/raft/test_stored.py"

DATA_DIR_TESTS: Final = "tests/unit/cluster/test_data_dir.py"

DISK_TESTS: Final = "tests/unit/testing/test_disks.py"

NODE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "transport: a stream that is just being accepted stays open",
        "SocketTransport.close",
        skip("sleep", at=(1, 2)),
        "tests/unit/cluster/transport/test_sockets.py",
    ),
    Mutation(
        "notices: a drop is not counted", "RpcEndpoint.notify", skip("notices_dropped add"), NOTICES
    ),
    Mutation(
        "notices: those lost with a link are not counted",
        "Link._drop_notices",
        skip("add"),
        NOTICES,
    ),
    Mutation(
        "notices: no bound while a link opens",
        "Link.notify",
        swap("len(self._unsent_notices)", "0"),
        NOTICES,
    ),
    Mutation(
        "notices: nobody watches the link", "Link.sweep", assign("is_noticed", "False"), NOTICES
    ),
    Mutation(
        "notices: any PONG confirms everything",
        "Link._receive_rare",
        assign("arrived_count", "self._notice_count"),
        NOTICES,
    ),
    Mutation(
        "notices: a PONG from the future", "Link._receive_rare", drop("notice_count"), NOTICES
    ),
    Mutation(
        "notices: a notice with the id of a request",
        "InboundConnection._take_notice",
        never("request_id"),
        NOTICES,
    ),
    Mutation(
        "stored log: hard state apart from entries",
        "StoredLogs._persist",
        instead(
            "append SetHardState",
            "await self._commit(store.SetHardState(group, store.HardState(hard.term, hard.vote)))",
        ),
        STORED_TESTS,
    ),
    Mutation(
        "stored log: a snapshot apart from what it replaces",
        "StoredLogs._persist",
        instead(
            "append write_chunks", "await self._commit(await self._write_chunks(group, snapshot))"
        ),
        STORED_TESTS,
    ),
    Mutation(
        "stored log: checksum ignored",
        "unseal",
        condition("CHECKSUM_BYTES", "len(sealed) < CHECKSUM_BYTES"),
        STORED_TESTS,
    ),
    Mutation(
        "stored log: without its state it is a new one",
        "StoredLogs.load",
        condition("or", "kept is None"),
        STORED_TESTS,
    ),
    Mutation("stored log: any entry in any place", "_check_place", never("expected"), STORED_TESTS),
    Mutation(
        "stored log: acknowledged before it is durable",
        "StoredLogs._commit",
        swap("await future", "await asyncio.sleep(0.0001)"),
        STORED_TESTS,
    ),
    Mutation(
        "stored log: stop where others have to drain",
        "StoredLogs._commit",
        always("under_way"),
        STORED_TESTS,
    ),
    Mutation(
        "data_dir: the last name wins",
        "_write_once",
        instead("link", "path.write_bytes(draft.read_bytes())"),
        DATA_DIR_TESTS,
    ),
    Mutation(
        "data_dir: a new name beside old data", "_refuse_named", never("exists"), DATA_DIR_TESTS
    ),
    Mutation(
        "data_dir: any text is a name",
        "kept_name",
        condition("fullmatch", "not name"),
        DATA_DIR_TESTS,
    ),
    Mutation(
        "data_dir: a node keeps its store open",
        "Node.abort",
        (instead("storage close", "self._closed.set()"), skip("set")),
        DATA_DIR_TESTS,
    ),
    Mutation(
        "disks: a restart loses them",
        "TestCluster.restart",
        condition("keep_disk", "keep_disk is not True"),
        DISK_TESTS,
    ),
    Mutation(
        "disks: keep_disk=False keeps them", "TestCluster.restart", skip("drop_disk"), DISK_TESTS
    ),
    Mutation(
        "disks: a fault that never happened passes",
        "TestCluster.mend_disk",
        instead("missing items", "missing: list[str] = []"),
        DISK_TESTS,
    ),
    Mutation(
        "disks: a loss of power leaves no torn commit",
        "SimDisk.crash",
        condition("random", "self.rng.random() < 0"),
        DISK_TESTS,
    ),
)
