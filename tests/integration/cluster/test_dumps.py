"""Dumps preserve entries across a reload, a restart or a deployment."""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import math
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Final
from unittest.mock import AsyncMock, Mock, patch

import anyio
import pytest
from msgspec import structs

from cache.clock import SystemClock
from cache.cluster import (
    BEGINNING,
    ClusterClient,
    ClusterConfig,
    LimitsConfig,
    MapPolicy,
    MapStore,
    Node,
    Siblings,
    StoreConfig,
)
from cache.cluster.discovery.base import Presence
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.register import Register
from cache.cluster.discovery.standbys import Standbys
from cache.cluster.dumps import file, loading, service, writing
from cache.cluster.dumps.footprint import Footprint
from cache.cluster.dumps.messages import Stage
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.dumps.start import Phase
from cache.cluster.environment import Environment
from cache.cluster.hlc import wall_of
from cache.cluster.ids import MemberId
from cache.cluster.leaving import Leaving
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.opened import ClusterCache
from cache.cluster.owner.processors import MutableEntry
from cache.cluster.placement.table import Row
from cache.cluster.replication.messages import Entries, FetchEntries, OperationRecord
from cache.cluster.replication.repair import Repair
from cache.cluster.resp.port import SharedPort
from cache.cluster.services import Services
from cache.cluster.system import system_environment
from cache.cluster.timekeeping import Timekeeping
from cache.cluster.wire.registry import Reply
from cache.codec import encode_key
from cache.durable import App
from cache.durable.locations import OnCluster
from cache.errors import CacheError, ClosedError, ConfigError, StorageMismatchError
from cache.exits.deadline import EXIT_TIMEOUT
from cache.keys import Key
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import first_host_folder
from tests.integration.waiting import eventually
from tests.ports import free_port, host_address

KEYS: Final = {f"key-{number}": number for number in range(300)}
HOUR: Final = 3600.0


@pytest.fixture
def folder() -> Iterator[Path]:
    with first_host_folder() as made:
        yield made


def of_worker(folder: Path, **settings: Any) -> ClusterConfig:  # Any: field values
    """Return the settings of a worker on a host that other hosts can join."""
    if "peers" not in settings:
        settings.setdefault("advertise", host_address(folder))
    return ClusterConfig.local(discovery=Siblings("shop", folder), **settings)


def worker(folder: Path, **settings: Any) -> Node:  # Any: field values
    """Return one worker of an application."""
    return Node(of_worker(folder, **settings))


def plain(folder: Path, **settings: Any) -> Node:  # Any: field values
    """Return a member without siblings, which dumps to `folder`."""
    return Node(ClusterConfig.local(dump_dir=str(folder), **settings))


def dumps(folder: Path) -> list[Path]:
    return sorted(one for one in folder.rglob("*.dump*") if not one.is_symlink())


@dataclass(frozen=True)
class Later(SystemClock):
    """The clocks of a machine, so many seconds later."""

    seconds: float

    def monotonic(self) -> float:
        return SystemClock.monotonic() + self.seconds

    def wall(self) -> float:
        return SystemClock.wall() + self.seconds


@dataclass(frozen=True)
class Shifted(SystemClock):
    """The clocks of a machine whose wall clock is ahead."""

    ahead: float

    def wall(self) -> float:
        return SystemClock.wall() + self.ahead


def later(folder: Path, seconds: float, **settings: Any) -> Node:  # Any: field values
    config = of_worker(folder, **settings)
    return Node(config, environment=replace(system_environment(), clock=Later(seconds)))


async def test_what_the_last_workers_held_is_there_after_a_restart(folder: Path) -> None:
    """Values, tags, times to live, counters, deletes and locks, with another number of workers."""
    workers = [worker(folder) for _ in range(3)]
    for one in workers:
        await one.start()
    shop = workers[0].map("shop")
    await shop.set_many(KEYS)
    await shop.set("tagged", 1, tags=["red"], ttl=600.0)
    await shop.incr("count", 7)
    await shop.delete("key-0")
    token = await shop.lock("nightly", lease=60.0).acquire()

    receipts = await asyncio.gather(*(one.drain() for one in workers))

    assert all(receipt.complete and receipt.dumped for receipt in receipts)
    async with worker(folder) as after:
        shop = after.map("shop")
        assert {**KEYS, "key-0": None} == {key: await shop.get(key) for key in KEYS}
        assert 8 == await shop.incr("count")
        assert 500 < (await shop.ttl("tagged") or 0) <= 600
        assert 1 == await shop.invalidate_tags("red")
        assert await shop.lock("nightly").locked(), "its lease has not ended"
        assert token < await shop.lock("other").acquire()


async def test_no_write_is_acknowledged_that_is_not_in_the_dump(folder: Path) -> None:
    """Writes go on until the member stops serving, and it writes nothing before that."""
    last = worker(folder, operation_timeout=0.5)
    await last.start()
    shop = last.map("shop")
    await shop.set_many({f"key-{number}": number for number in range(20_000)})
    acknowledged = await shop.incr("count")

    async def count() -> None:
        nonlocal acknowledged
        with suppress(CacheError):
            while True:
                acknowledged = await shop.incr("count")
                await asyncio.sleep(0)

    counting = asyncio.ensure_future(count())
    await last.drain()
    await counting

    async with worker(folder) as after:
        assert acknowledged == await after.map("shop").get("count")


def operations(node: Node) -> dict[int, OperationRecord]:
    copies = node._services.replication.replicas.values()
    return {one.id: one for copy in copies for one in copy.operations.all()}


@pytest.mark.parametrize("joins", [False, True])
async def test_an_operation_that_is_repeated_after_the_restart_is_known(
    folder: Path, joins: bool
) -> None:
    """A client may have called before the stop, and ask again after it: that is one operation."""
    async with worker(folder) as before:
        assert 1 == await before.map("shop").incr("count")
        done = operations(before)

    async with AsyncExitStack() as stack:
        if joins:  # Then the dump does not go into its own copies first, but to the owners.
            await stack.enter_async_context(worker(folder, data=False))
        after = await stack.enter_async_context(worker(folder))
        assert done
        assert done == {number: operations(after).get(number) for number in done}


@pytest.mark.parametrize("joins", [False, True])
async def test_an_operation_outlasts_a_restart_although_its_partition_is_empty(
    folder: Path, joins: bool
) -> None:
    """Its entry may have expired or been evicted. A retry would overwrite later writes."""
    async with worker(folder, tombstone_lifetime=0.1) as before:
        await before.map("shop").incr("count", ttl=0.1)
        done, replicas = operations(before), before._services.replication.replicas

        async def is_empty() -> bool:
            return not any(one.entry_count for one in replicas.values())

        await eventually(is_empty, within=30.0, what="the end of the tombstone")

    async with AsyncExitStack() as stack:
        if joins:
            await stack.enter_async_context(worker(folder, data=False))
        after = await stack.enter_async_context(worker(folder))
        assert done
        assert done == operations(after)


@pytest.mark.smoke
async def test_a_clock_that_jumps_at_a_reboot_expires_no_result(folder: Path) -> None:
    """The dump seems an hour old, although a client may still be retrying."""
    async with worker(folder) as before:
        await before.map("shop").incr("count")
        done = operations(before)
    config = of_worker(folder)
    rebooted = replace(system_environment(), clock=Shifted(HOUR), clock_origin="another boot")

    async with Node(config, environment=rebooted) as after:
        assert done
        assert done == operations(after)


async def test_restarts_do_not_renew_the_results_of_operations(folder: Path) -> None:
    """A script runs every 50 seconds. No caller can retry after 120."""
    counts = []

    for run in range(5):
        async with later(folder, 50.0 * run, partition_count=1) as script:
            counts.append(len(operations(script)))
            await script.map("shop").incr("count")

    assert [0, 1, 2, 2, 2] == counts


async def test_a_reader_of_a_reliable_topic_goes_on_after_a_restart(folder: Path) -> None:
    """From where it was, with nothing missed."""
    async with worker(folder) as before:
        orders = before.topic("orders", reliable=True, capacity=100)
        for number in range(3):
            await orders.publish(number)
        async with orders.subscribe(BEGINNING) as messages:
            first = await anext(messages)

    async with worker(folder) as after:
        orders = after.topic("orders", reliable=True, capacity=100)
        await orders.publish(3)
        async with orders.subscribe(after=first.position) as messages:
            found = [await anext(messages) for _ in range(3)]

    assert [(1, 0), (2, 0), (3, 0)] == [(one.value, one.missed) for one in found]


async def test_workers_that_start_at_once_miss_nothing(folder: Path) -> None:
    """The second one joins while the first one loads, and reads as soon as it may."""
    keys = {f"key-{number}": number for number in range(20_000)}
    async with worker(folder) as before:
        await before.map("shop").set_many(keys)
    workers = [worker(folder) for _ in range(3)]

    async def first_look(one: Node) -> bool:
        await one.start()
        return await one.map("shop").get_many(keys) == keys

    found = await asyncio.gather(*map(first_look, workers))
    for one in workers:
        await one.abort()

    assert [True] * 3 == found


async def test_hosts_that_were_all_off_for_hours_wait_for_each_others_entries(
    folder: Path,
) -> None:
    """Each host member serves at once, but holds no data: it does not count."""
    port = free_port()

    def host(number: int, seconds: float) -> Node:
        config = ClusterConfig.local(
            discovery=Siblings("shop", folder / f"{number}"),
            bind=f"127.0.0.{number}:0",
            host=f"host{number}",
            peers=(f"127.0.0.1:{port}", f"127.0.0.2:{port}"),
            secret="a shared secret",
            replica_count=1,
        )
        return Node(config, environment=replace(system_environment(), clock=Later(seconds)))

    before = [host(number, 0.0) for number in (1, 2)]
    await asyncio.gather(*(one.start() for one in before))
    await before[0].map("shop").set_many(KEYS)
    await asyncio.gather(*(one.close() for one in before))

    after = [host(number, HOUR) for number in (1, 2)]

    async def first_look(one: Node) -> bool:
        await one.start()
        return await one.map("shop").get_many(KEYS) == KEYS

    async def owns() -> bool:
        return after[0]._built is not None and bool(after[0]._services.replication.owned)

    early = asyncio.ensure_future(first_look(after[0]))
    await eventually(owns, within=20, what="the first table")
    found = await asyncio.gather(early, first_look(after[1]))
    for one in after:
        await one.abort()

    assert [True, True] == list(found)


async def test_a_member_that_ends_before_it_serves_loses_nothing(folder: Path) -> None:
    """It has loaded its dump, and then its start fails."""
    config = ClusterConfig.local(data_dir=str(folder))
    async with Node(config) as first:
        await first.map("shop").set_many(KEYS)
    with (
        patch.object(service.Dumps, "open", side_effect=OSError("failed")),
        pytest.raises(OSError, match="failed"),
    ):
        await Node(config).start()
    assert [".dump-read"] == [path.suffix for path in dumps(folder)]

    async with Node(config) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_member_that_is_killed_alone_brings_no_deleted_key_back(folder: Path) -> None:
    """The dump is older than the member's later writes, so it is not loaded again."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    killed = worker(folder)
    await killed.start()
    shop = killed.map("shop")
    assert KEYS == await shop.get_many(KEYS)

    await shop.delete("key-0")
    await shop.set("key-1", "later")
    await killed.abort()

    async with worker(folder) as after:
        assert {} == await after.map("shop").get_many(["key-0", "key-1"])


async def test_a_dump_goes_when_another_member_has_its_entries(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then the others need it if its reader is killed."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)

    open_dumps = service.Dumps.open

    async def open_in_company(self: service.Dumps) -> None:
        """Wait for the other worker, because a lone member removes its dump when it starts to serve."""

        async def has_company() -> bool:
            return 2 == sum(one.holds_data for one in self._membership.members())

        if self._config.data:
            await eventually(has_company, within=20, what="the other worker")
        await open_dumps(self)

    monkeypatch.setattr(service.Dumps, "open", open_in_company)
    workers = [worker(folder) for _ in range(2)]
    await asyncio.gather(*(one.start() for one in workers))
    tables = [one.partition_table() for one in workers]
    assert dumps(folder) or any(all(len(row.replicas) == 2 for row in t.rows) for t in tables)

    async def is_gone() -> bool:
        return not dumps(folder)

    await eventually(is_gone, within=20, what="the end of the dump")
    await workers[0].abort()
    assert KEYS == await workers[1].map("shop").get_many(KEYS)
    await workers[1].abort()


async def test_a_worker_takes_what_a_killed_one_had_loaded(folder: Path) -> None:
    """The worker loads the dump without a restart."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    path = dumps(folder)[0]
    content = path.read_bytes()
    async with worker(folder) as second:
        await second.map("shop").clear()
        path.with_name("other.dump-read").write_bytes(content)
        await second.map("shop").set("key-0", "later")

        async def is_loaded() -> bool:
            return bool(second.stats().readings["dumps.entries_loaded"] >= 2 * len(KEYS))

        await eventually(is_loaded, within=20, what="the second load")
        assert {"key-0": "later"} == await second.map("shop").get_many(KEYS), "deletes are later"


async def _dump_to_plant(folder: Path) -> tuple[Path, bytes]:
    """Return the path and the content of a dump of `KEYS`, as a killed reader leaves it. No file stays."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    path = dumps(folder)[0]
    content = path.read_bytes()
    path.unlink()
    return path.with_name("other.dump-read"), content


@pytest.mark.parametrize("is_found_first", [False, True])
@pytest.mark.parametrize("survivor_count", [1, 2])
async def test_lost_partitions_are_not_served_before_the_dump_of_their_dead_reader(
    folder: Path, survivor_count: int, *, is_found_first: bool
) -> None:
    """A counter would restart, and then win over its sum in the dump. Only one survivor gets the file."""
    path, content = await _dump_to_plant(folder)
    async with AsyncExitStack() as stack:
        reader, *survivors = [
            await stack.enter_async_context(worker(folder, replica_count=1))
            for _ in range(1 + survivor_count)
        ]

        async def are_settled() -> bool:
            return all(one.stats().settled for one in (reader, *survivors))

        async def have_taken_over() -> bool:
            return all(reader.id not in one.partition_table().owners for one in survivors)

        await eventually(are_settled, within=20, what="a settled cluster")
        path.write_bytes(content)
        if is_found_first:  # The periodic look can fall between the kill and the new table.
            survivors[0]._services.dumps.folder.find()
        await reader.abort()
        await eventually(have_taken_over, within=20, what="a table without the reader")

        for one in survivors:
            assert KEYS == await one.map("shop").get_many(KEYS)


async def test_a_dump_that_a_replacement_has_locked_is_awaited_also_by_a_joiner(
    folder: Path,
) -> None:
    """A worker locks the dumps before it joins, so no member reports that it loads this one."""
    path, content = await _dump_to_plant(folder)
    async with (
        worker(folder, replica_count=1) as survivor,
        worker(folder, replica_count=1) as reader,
    ):

        async def is_settled() -> bool:
            return survivor.stats().settled and reader.stats().settled

        async def has_taken_over() -> bool:
            return reader.id not in survivor.partition_table().owners

        await eventually(is_settled, within=20, what="a settled cluster")
        path.write_bytes(content)
        locked = file.open_locked(path)
        assert locked is not None
        await reader.abort()
        await eventually(has_taken_over, within=20, what="a table without the reader")

        async with worker(folder, replica_count=1) as joiner:
            waiting = [one._services.replication.awaits_dumps for one in (survivor, joiner)]
            locked.close()

            assert [True, True] == waiting
            assert KEYS == await joiner.map("shop").get_many(KEYS)


async def test_a_joiner_does_not_repeat_a_wait_for_a_dump_that_has_timed_out(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The dump stays locked, as if its reader were paused."""
    path, content = await _dump_to_plant(folder)
    async with (
        worker(folder, replica_count=1, join_timeout=0.5, leave_timeout=0.5) as survivor,
        worker(folder, replica_count=1) as reader,
    ):

        async def is_settled() -> bool:
            return survivor.stats().settled and reader.stats().settled

        async def has_timed_out() -> bool:
            return "dumps.reader_absent dumps=['other']" in caplog.text

        await eventually(is_settled, within=20, what="a settled cluster")
        path.write_bytes(content)
        locked = file.open_locked(path)
        assert locked is not None
        with locked:
            await reader.abort()
            await eventually(has_timed_out, within=20, what="the end of the wait")

            async with worker(folder, replica_count=1) as joiner:
                assert not joiner._services.replication.awaits_dumps


async def test_a_reader_keeps_its_dump_while_it_has_entries_that_the_table_does_not_list(
    folder: Path,
) -> None:
    """The table of the others lists only their empty replicas when a paused reader resumes."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    reader = worker(folder)
    with patch.object(service.Dumps, "discard_copied"):
        await reader.start()
    try:
        services = reader._services
        table = services.partitions.table
        rows = tuple(structs.replace(row, replicas=(MemberId("other"),)) for row in table.rows)
        with patch.object(services.partitions._coordinator, "table", replace(table, rows=rows)):
            services.dumps.discard_copied()
        assert dumps(folder)

        services.dumps.discard_copied()

        assert not dumps(folder)
    finally:
        await reader.abort()


async def test_neither_a_start_nor_a_leave_ends_the_wait_for_a_dead_readers_dump(
    folder: Path,
) -> None:
    async with worker(folder) as node:
        services = node._services
        services.dumps._hold.begin(math.inf, ())
        services.dumps._apply_hold()

        services.replication.set_awaiting_dumps(awaits=False)
        services.dumps.begin_leave()

        assert services.replication.awaits_dumps


@pytest.mark.parametrize(("hours", "found"), [(1, ["for ever", "two hours"]), (23, ["for ever"])])
async def test_times_to_live_go_on_while_nobody_runs(
    folder: Path, hours: int, found: list[str]
) -> None:
    """A dump of yesterday is no reason to live longer."""
    async with worker(folder) as first:
        shop = first.map("shop")
        await shop.set("for ever", 1)
        await shop.set("two hours", 1, ttl=2 * HOUR)
        await shop.set("a minute", 1, ttl=60.0)

    async with later(folder, hours * HOUR) as after:
        assert found == sorted([key async for key in after.map("shop").scan()])


def write_old_dump(path: Path, age: float) -> None:
    header = file.Header("shop", 8, "another machine", 0.0, time.time() - age, 0.0)
    with file.create(path.parent, path.stem) as made:
        file.append(made, header)


async def test_a_clock_that_is_set_forward_costs_no_dump(folder: Path) -> None:
    """Time servers correct a machine after its start, by days if its battery is empty."""
    async with worker(folder) as first:
        await first.map("shop").set("key", 1, ttl=HOUR)

    environment = replace(system_environment(), clock=Shifted(30 * 24 * HOUR))
    config = of_worker(folder)
    async with Node(config, environment=environment) as after:
        assert 1 == await after.map("shop").get("key")


async def test_entries_expire_across_a_reboot_without_a_boot_id(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sandbox may hide the boot id. The monotonic clock then proves nothing about a dump's age."""
    monkeypatch.setattr("cache.cluster.discovery.siblings.BOOT_ID", folder / "absent")
    async with worker(folder) as first:
        await first.map("shop").set("short", 1, ttl=HOUR)
        await first.map("shop").set("long", 1, ttl=3 * HOUR)

    environment = replace(system_environment(), clock=Shifted(2 * HOUR))
    config = of_worker(folder)
    async with Node(config, environment=environment) as after:
        assert {"long": 1} == await after.map("shop").get_many(["short", "long"])


async def test_a_dump_that_is_too_old_is_removed(folder: Path) -> None:
    """`dump_lifetime` says when; other files in the folder are left alone."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    theirs = dumps(folder)[0].with_name("database.dump")
    theirs.write_text("CREATE TABLE users;")

    async with later(folder, 2 * HOUR, dump_lifetime=HOUR) as after:
        assert 0 == await after.map("shop").size()
        assert [theirs] == dumps(folder)


async def test_old_dumps_go_from_folders_that_nobody_uses_any_more(folder: Path) -> None:
    """A container that is restarted has another network namespace, and so another folder."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    place = dumps(folder)[0].parent
    paths = [folder / name / "one.dump" for name in ("shop.v1.7", "shop.v1.8", "shop.v1.more.v1.7")]
    for path, age in zip(paths, (2 * HOUR, 0.0, 2 * HOUR), strict=True):
        write_old_dump(path, age)

    async with worker(folder, dump_lifetime=HOUR):
        assert paths[1:] == [path for path in dumps(folder) if path.parent != place]


def test_dumps_that_are_written_or_read_are_not_removed_for_their_age(folder: Path) -> None:
    """A large cache may take longer than `dump_lifetime` to be written."""
    siblings = Siblings("shop", folder)
    path = folder / "shop.v1.7" / "one.dump"
    write_old_dump(path, 2 * HOUR)

    with file.open_locked(path) or pytest.fail("nobody has it"):
        siblings.remove_old_dumps(HOUR)
        assert [path] == dumps(folder)
    siblings.remove_old_dumps(HOUR)

    assert [] == dumps(folder)


async def test_a_process_without_dumps_leaves_those_of_others_alone(folder: Path) -> None:
    """A script of the application ran between the stop and the start of its workers."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    async with worker(folder, dump_lifetime=None, data=False):
        pass

    async with worker(folder) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


class Failing:
    """A file on a disk that fails from some place on."""

    def __init__(self, file: BinaryIO, readable: int) -> None:
        self._file = file
        self._readable = readable

    def __getattr__(self, name: str) -> Any:  # Any: as the file has it
        return getattr(self._file, name)

    def read(self, size: int) -> bytes:
        if self._file.tell() + size > self._readable:
            raise OSError(errno.EIO, "Input/output error")
        return self._file.read(size)


@pytest.mark.parametrize("readable", [0, 10_000], ids=["nothing", "a part"])
@pytest.mark.parametrize("joins", [False, True])
async def test_a_disk_that_cannot_be_read_is_a_warning(
    folder: Path,
    readable: int,
    joins: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The member starts with what comes before, and loads later dumps all the same."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    [bad] = dumps(folder)
    good = bad.read_bytes()

    def open_locked(path: Path) -> Any:  # Any: as the real one, or nearly
        found = file.open_locked(path)
        return Failing(found, readable) if found is not None and path == bad else found

    monkeypatch.setattr("cache.cluster.dumps.folder.open_locked", open_locked)
    async with AsyncExitStack() as stack:
        if joins:
            await stack.enter_async_context(worker(folder, data=False))
        after = await stack.enter_async_context(worker(folder))
        shop = after.map("shop")
        assert (readable > 0) == (await shop.size() > 0)
        assert await shop.size() < len(KEYS)
        bad.with_name("z.dump").write_bytes(good)

        async def is_loaded() -> bool:
            return await shop.get_many(KEYS) == KEYS

        await eventually(is_loaded, within=20, what="the entries of another dump")

    warnings = [one.getMessage() for one in caplog.records if "dumps.torn" in one.msg]
    assert 1 == len(warnings)
    assert f"{bad} reason='[Errno 5] Input/output error'" in warnings[0]


async def test_a_folder_that_cannot_be_listed_is_a_warning(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with patch.object(Path, "iterdir", side_effect=OSError(errno.EIO, "unreadable")):
        async with Node(ClusterConfig.local(dump_dir=str(folder))):
            pass

    [warning] = [one.getMessage() for one in caplog.records if "dumps.ignored" in one.msg]
    assert f"path={folder}: not loaded, because [Errno 5] unreadable" in warning


@pytest.mark.parametrize("place", [0, 14, 15], ids=["name", "version", "end of line"])
async def test_a_dump_whose_first_line_is_damaged_is_left_alone_with_a_warning(
    folder: Path, place: int, caplog: pytest.LogCaptureFixture
) -> None:
    """It may be a file of another program. The warning comes once, however often the folder is looked at."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    [damaged] = dumps(folder)
    content = bytearray(damaged.read_bytes())
    content[place] ^= 1
    damaged.write_bytes(content)

    async with worker(folder) as after:
        after._services.dumps.folder.find()
        assert 0 == await after.map("shop").size()

    [warning] = [one.getMessage() for one in caplog.records if "dumps." in one.msg]
    assert f"dumps.ignored path={damaged}" in warning
    assert "it does not begin with b'cachegrid dump 1\\n'" in warning
    assert content == damaged.read_bytes()


SETTINGS: Final = (None, "one", "other")
"""The `dump_dir` of a sibling."""


def with_folder(folder: Path, name: str | None) -> Node:
    return worker(folder, dump_dir=name and str(folder / name))


@pytest.mark.parametrize(("first", "second", "third"), list(itertools.product(SETTINGS, repeat=3)))
async def test_entries_survive_restarts_with_any_folders(
    folder: Path, first: str | None, second: str | None, third: str | None
) -> None:
    """No dump stays behind that could restore the deleted key."""
    async with with_folder(folder, first) as node:
        await node.map("shop").set_many({"kept": 1, "deleted": 2})
    async with with_folder(folder, second) as node:
        assert await node.map("shop").delete("deleted")

    async with with_folder(folder, third) as node:
        assert {"kept": 1} == await node.map("shop").get_many(["kept", "deleted"])
        assert not dumps(folder)


@pytest.mark.parametrize(("workers", "script"), list(itertools.product(SETTINGS, repeat=2)))
@pytest.mark.parametrize("is_script_last", [False, True])
async def test_entries_survive_a_script_with_any_folder(
    folder: Path, workers: str | None, script: str | None, is_script_last: bool
) -> None:
    async with with_folder(folder, workers) as before:
        await before.map("shop").set_many(KEYS)
        async with with_folder(folder, script):
            if is_script_last:
                await before.close()

    async with with_folder(folder, workers) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_running_sibling_without_a_folder_follows_one_that_is_configured_later(
    folder: Path,
) -> None:
    """A script has started before the workers, and outlasts them. Its dump must survive a reboot."""
    volume = str(folder / "volume")
    async with worker(folder), worker(folder, dump_dir=volume) as before:
        await before.map("shop").set_many(KEYS)

    assert dumps(Path(volume))


async def test_a_cluster_in_another_network_namespace_does_not_follow_the_link(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both clusters have the same name and temporary directory, but each has its own folder for dumps."""
    async with with_folder(folder, "one") as before:
        await before.map("shop").set_many(KEYS)

    with monkeypatch.context() as patch:
        patch.setattr("cache.cluster.discovery.siblings.network_namespace", lambda: ".1")
        async with with_folder(folder, "other") as stranger:
            assert 0 == await stranger.map("shop").size()

    async with with_folder(folder, "one") as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_linked_folder_that_fails_the_check_of_its_owners_gets_no_dump(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(path: Path) -> None:
        raise PermissionError(f"another user owns {path}")

    async with with_folder(folder, "one"):
        pass
    monkeypatch.setattr("cache.cluster.discovery.siblings.check_owners", reject)

    async with with_folder(folder, None) as node:
        await node.map("shop").set_many(KEYS)

    assert [Siblings("shop", folder).folder()] == [path.parent for path in dumps(folder)]


async def test_a_sibling_that_writes_no_dump_leaves_the_link_alone(folder: Path) -> None:
    async with with_folder(folder, "one"):
        pass

    async with with_folder(folder, "other"):
        pass

    assert folder / "one" / "shop" == Siblings("shop", folder).dump_link().readlink()


@pytest.mark.parametrize("settings", [{"data": False}, {"dump_lifetime": None}], ids=str)
async def test_a_sibling_that_never_dumps_sets_no_link(
    folder: Path, settings: dict[str, object]
) -> None:
    (folder / "other" / "shop").mkdir(parents=True)

    async with worker(folder), worker(folder, dump_dir=str(folder / "other"), **settings):
        assert not Siblings("shop", folder).dump_link().is_symlink()


async def test_a_dump_outside_the_configured_folder_counts_as_a_siblings_dump(folder: Path) -> None:
    """A start must wait for the sibling that loads it, and must not report the entries as missing."""
    async with with_folder(folder, "one") as node:
        assert node._services is not None
        siblings, ours = Siblings("shop", folder), node._services.dumps.folder
        assert (False, False) == (siblings.has_dumps(node.config), ours.is_busy())

        with file.create(siblings.folder(), "loading"):
            assert (True, True) == (siblings.has_dumps(node.config), ours.is_busy())


async def test_removing_the_link_returns_the_dumps_to_the_siblings_folder(folder: Path) -> None:
    async with worker(folder, dump_dir=str(folder / "volume")) as configured:
        await configured.map("shop").set_many(KEYS)

    async with worker(folder):
        Siblings("shop", str(folder)).dump_link().unlink()
    shutil.rmtree(folder / "volume")

    async with worker(folder) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_configured_folder_that_was_removed_is_not_used_again(folder: Path) -> None:
    async with worker(folder, dump_dir=str(folder / "volume")):
        pass
    shutil.rmtree(folder / "volume")

    async with worker(folder) as before:
        await before.map("shop").set_many(KEYS)

    assert dumps(folder)
    assert not (folder / "volume").exists()


async def test_a_script_that_recreates_a_removed_folder_hides_no_dump(folder: Path) -> None:
    async with worker(folder, dump_dir=str(folder / "volume")):
        pass
    shutil.rmtree(folder / "volume")
    async with worker(folder) as before:
        await before.map("shop").set_many(KEYS)

    async with worker(folder, dump_dir=str(folder / "volume")):
        pass

    async with worker(folder) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("name", ["file/dumps", "other"], ids=["unwritable", "refused"])
async def test_a_start_that_fails_does_not_change_the_folder_of_other_siblings(
    folder: Path, name: str
) -> None:
    volume = str(folder / "volume")
    (folder / "file").touch()
    async with worker(folder, dump_dir=volume) as before:
        await before.map("shop").set_many(KEYS)
        with pytest.raises(CacheError):
            await worker(folder, dump_dir=str(folder / name), cluster_name="other").start()
        async with worker(folder):
            await before.close()

    async with worker(folder, dump_dir=volume) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("earlier", SETTINGS)
async def test_a_dump_is_found_although_its_writer_never_withdrew(
    folder: Path, earlier: str | None
) -> None:
    """The writer's event loop was closed, or it was killed right after its dump."""
    async with with_folder(folder, earlier):
        pass
    async with with_folder(folder, "one") as before:
        await before.map("shop").set_many(KEYS)
        assert before._services is not None
        await before._services.dumps.write()

        assert Siblings("shop", folder).has_dumps(ClusterConfig.local())


async def test_a_script_follows_the_folder_of_workers_that_have_never_stopped(folder: Path) -> None:
    """They may be killed, and the script's dump must survive a reboot."""
    async with with_folder(folder, "one"):
        found = Siblings("shop", folder).dump_folders(ClusterConfig.local())

    assert (folder / "one/shop").resolve() == found[0].resolve()


async def test_a_sibling_dumps_to_its_folder_although_the_environment_has_changed(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(folder))
    config = ClusterConfig.local(discovery=Siblings("shop"), advertise=host_address(folder))
    (folder / "other").mkdir()
    async with Node(config) as before:
        await before.map("shop").set_many(KEYS)
        monkeypatch.setenv("TMPDIR", str(folder / "other"))

    monkeypatch.setenv("TMPDIR", str(folder))
    async with Node(config) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_entries_survive_a_change_of_the_link_to_the_current_release(folder: Path) -> None:
    for release in ("first", "second"):
        (folder / release).mkdir()
    (folder / "current").symlink_to("first")
    async with with_folder(folder, "current/dumps") as before:
        await before.map("shop").set_many(KEYS)

    (folder / "current").unlink()
    (folder / "current").symlink_to("second")

    async with with_folder(folder, "current/dumps") as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_previous_folder_that_became_a_loop_of_links_stops_no_start(folder: Path) -> None:
    async with with_folder(folder, "one") as before:
        await before.map("shop").set_many(KEYS)

    (folder / "one").rename(folder / "other")
    (folder / "one").symlink_to("one")

    async with with_folder(folder, "other") as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_dump_of_another_user_is_left_alone_with_a_warning(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After a service has got another user it would find an empty cache without a word."""
    async with worker(folder, dump_dir=str(folder / "dumps")) as first:
        await first.map("shop").set_many(KEYS)
    [theirs] = dumps(folder)
    monkeypatch.setattr(file, "_is_ours", lambda status: False)

    async with worker(folder, dump_dir=str(folder / "dumps")) as after:
        after._services.dumps.folder.find()
        assert 0 == await after.map("shop").size()

    [warning] = [one.getMessage() for one in caplog.records if "dumps." in one.msg]
    assert f"dumps.ignored path={theirs}" in warning
    assert "another user owns it" in warning


@pytest.mark.parametrize("place", [20, 10_000, -1], ids=["header", "entries", "end"])
async def test_a_host_whose_dump_is_damaged_waits_for_the_others(
    folder: Path, ports: list[int], place: int, caplog: pytest.LogCaptureFixture
) -> None:
    """They have copies of what is missing, and newer entries. A warning says how much could be read."""
    hosts = await filled([host(folder, ports, index, replica_count=2) for index in range(2)])

    async def are_copied() -> bool:
        return all(len(row.replicas) == 2 for row in hosts[0].partition_table().rows)

    await eventually(are_copied, within=20, what="two copies of everything")
    await asyncio.gather(*(node.drain() for node in hosts))
    [damaged] = dumps(folder / "0")
    content = bytearray(damaged.read_bytes())
    content[place] ^= 1
    damaged.write_bytes(content)

    has_waited, found = await first_looks([host(folder, ports, index) for index in range(2)])

    [warning] = [one.getMessage() for one in caplog.records if "dumps.torn" in one.msg]
    assert str(damaged) in warning
    intact, _, rest = warning.rpartition(": ")[2].partition(" ")
    assert int(intact) <= place % len(content)
    assert rest.startswith(f"of {len(content)} bytes were read")
    assert (True, [(True, 11), (True, 12)]) == (has_waited, found)


async def test_no_entry_reaches_the_disk_when_dumps_are_turned_off(folder: Path) -> None:
    """The receipt says what was lost then."""
    async with worker(folder, dump_lifetime=None) as first:
        await first.map("shop").set_many(KEYS)
        receipt = await first.drain()

    assert (False, 0) == (receipt.complete, receipt.dumped)
    assert [] == dumps(folder)


async def test_a_data_dir_is_a_place_for_dumps(folder: Path) -> None:
    """Where a container has nothing else that outlives it."""
    config = ClusterConfig.local(data_dir=str(folder))
    async with Node(config) as first:
        await first.map("shop").set_many(KEYS)

    async with Node(config) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_disk_that_fails_is_a_warning(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It names the folder, the leave goes on, and nothing half written stays."""
    written = file.append
    records: list[object] = []

    def append(target: Any, record: Any) -> None:  # Any: as the real one
        records.append(record)
        if len(records) > 20:
            raise OSError(errno.ENOSPC, "No space left on device")
        written(target, record)

    monkeypatch.setattr(writing, "append", append)
    full = worker(folder)
    await full.start()
    await full.map("shop").set_many(KEYS)
    receipt = await full.drain()
    volume = folder / "volume"
    unwritable = worker(folder, dump_dir=str(volume))
    await unwritable.start()
    await unwritable.map("shop").set_many(KEYS)
    (volume / "shop").rmdir()
    volume.rmdir()
    volume.write_text("no folder")
    second = await unwritable.drain()

    warnings = [one.getMessage() for one in caplog.records if "dumps.not_written" in one.msg]
    assert [False, False] == [receipt.complete, second.complete]
    assert "No space left" in warnings[0]
    assert str(volume) in warnings[1]
    assert [] == dumps(folder)


async def test_a_reload_keeps_the_entries_if_only_the_configured_folder_is_full(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    volume = folder / "volume"

    def append(target: Any, record: Any) -> None:  # Any: as the real one
        if isinstance(record, file.End) and file.dumps_in(volume / "shop"):
            raise OSError(errno.ENOSPC, "No space left on device")
        file.append(target, record)

    monkeypatch.setattr(writing, "append", append)
    async with worker(folder, dump_dir=str(volume)) as before:
        await before.map("shop").set_many(KEYS)

    assert "No space left on device: trying" in caplog.text
    monkeypatch.setattr(
        "tempfile.TemporaryFile", Mock(side_effect=OSError(errno.ENOSPC, "no inodes"))
    )
    async with worker(folder, dump_dir=str(volume)) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.slow
async def test_a_full_disk_after_a_complete_migration_reports_no_loss(
    folder: Path,
    ports: list[int],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The dump would have been empty, because another host has all entries."""
    leaver, other = await filled([host(folder, ports, index) for index in range(2)])
    monkeypatch.setattr(writing, "append", Mock(side_effect=OSError(errno.ENOSPC, "full")))

    await leaver.drain()
    found = await other.map("shop").get_many(KEYS)
    await other.abort()

    [warning] = [one.getMessage() for one in caplog.records if "dumps.not_written" in one.msg]
    assert KEYS == found
    assert "lost" not in warning


async def test_a_folder_that_cannot_be_written_stops_the_start(folder: Path) -> None:
    """A volume that was not mounted, say. At the stop it would be too late."""
    (folder / "file").write_text("no folder")

    with pytest.raises(
        ConfigError, match=f"dump_dir='{folder}/file/dumps': no dump can be written"
    ):
        await worker(folder, dump_dir=str(folder / "file" / "dumps")).start()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a folder of another user")
@pytest.mark.parametrize(
    ("field", "error"), [("dump_dir", ConfigError), ("data_dir", StorageMismatchError)]
)
async def test_a_folder_that_another_user_created_first_stops_the_start(
    folder: Path, field: str, error: type[CacheError]
) -> None:
    """Its owner could put an older dump or log back."""
    shared = folder / "shared"
    (shared / "theirs").mkdir(parents=True)
    shared.chmod(0o1777)
    os.chown(shared / "theirs", 65534, 65534)

    with pytest.raises(error, match=r"belongs to user 65534.* run this process as that user"):
        async with worker(folder, **{field: str(shared / "theirs")}):
            pass


@pytest.mark.parametrize("error", [OSError(errno.EROFS, "read-only"), ConfigError("not private")])
async def test_a_fault_of_the_siblings_folder_prevents_no_dump(
    folder: Path, error: Exception
) -> None:
    """The dumps are on another disk."""
    first = worker(folder, dump_dir=str(folder / "volume"))
    await first.start()
    await first.map("shop").set_many(KEYS)

    with patch.object(Register, "try_lock", side_effect=error):
        assert (await first.drain()).complete

    async with worker(folder, dump_dir=str(folder / "volume")) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


async def test_a_full_disk_brings_no_deleted_key_back(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The members stop before all had copies, so that the dump of the last stop is still there."""
    async with worker(folder) as first:
        await first.map("shop").set_many(KEYS)
    monkeypatch.setattr(service.Dumps, "discard_copied", lambda dumps: None)
    full = worker(folder)
    await full.start()
    assert [".dump-read"] == [path.suffix for path in dumps(folder)]
    await full.map("shop").delete("key-0")

    def append(target: Any, record: Any) -> None:  # Any: as the real one
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(writing, "append", append)
    await full.drain()

    assert [] == dumps(folder)


async def test_a_dump_that_is_larger_than_the_memory_limit_is_loaded_in_part(folder: Path) -> None:
    """The latest entries stay, the limit holds, and writes still succeed."""
    value, limit = b"x" * 1000, 3_000_000
    async with worker(folder) as first:
        await first.map("shop").set_many({f"key-{number}": value for number in range(5000)})

    async with worker(folder, limits=LimitsConfig(memory_bytes_max=limit)) as after:
        held = after.stats().readings["replication.bytes"]
        assert 0.5 * limit < held < limit
        assert await after.map("shop").set("new", 1)


async def test_values_above_the_share_of_a_partition_survive_a_restart(folder: Path) -> None:
    """The limit is the member's, so the latest values that fit stay."""
    async with plain(folder) as first:
        for number in range(6):
            await first.map("shop").set(number, bytes(100_000))

    async with plain(folder, limits=LimitsConfig(memory_bytes_max=350_000)) as after:
        assert {3, 4, 5} == set(await after.map("shop").get_many(range(6)))


async def test_bounds_of_a_map_hold_for_what_is_loaded(folder: Path) -> None:
    """They may have been set with the deploy."""
    settings = {"partition_count": 4}
    async with worker(folder, **settings) as first:
        await first.map("shop").set_many(KEYS)

    policies = {"shop": MapPolicy(max_entries=100)}
    async with worker(folder, maps=policies, **settings) as after:
        assert 0 < await after.map("shop").size() <= 100


class Rows(MapStore):
    """A database that is down at first."""

    def __init__(self) -> None:
        self.rows: dict[Key, Any] = {}  # Any: values of the map
        self.is_down = True

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        if self.is_down:
            raise OSError("the database is down")
        self.rows.update(items)

    async def delete(self, key: Key, version: int) -> None:
        del self.rows[key]


async def test_writes_that_wait_for_a_store_reach_it_after_the_restart(folder: Path) -> None:
    """The last member could not bring them there, and its receipt counts none as lost."""
    rows = Rows()
    stores = {
        "shop": StoreConfig(store=rows, read=False, write="behind", delay=0.1, backoff_max=0.1)
    }
    first = worker(folder, stores=stores, leave_timeout=0.5)
    await first.start()
    await first.map("shop").set_many(KEYS)
    receipt = await first.drain()
    rows.is_down = False

    async with worker(folder, stores=stores):

        async def are_there() -> bool:
            return rows.rows == KEYS

        await eventually(are_there, within=20, what="the writes")
    assert (True, 0) == (receipt.complete, receipt.queued)


@pytest.fixture
def ports() -> list[int]:
    """Free ports, for members that start at the same address again."""
    return [free_port() for _ in range(3)]


def host(
    folder: Path,
    ports: list[int],
    index: int,
    environment: Environment | None = None,
    **settings: Any,  # Any: field values
) -> Node:
    """Return the only member of one of several hosts."""
    given = {
        "bind": f"127.0.0.1:{ports[index]}",
        "peers": tuple(f"127.0.0.1:{port}" for port in ports),
        "host": f"host-{index}",
        "dump_dir": str(folder / f"{index}"),
        "join_timeout": 20.0,
        "replica_count": 1,
    }
    return Node(ClusterConfig.local(**{**given, **settings}), environment=environment)


async def first_looks(nodes: list[Node]) -> tuple[bool, list[tuple[bool, int]]]:
    """Start the first node, half a second later the others, and ask each as soon as it serves.

    Returns:
        (whether the first one has waited, whether each read every key and what it counted).
    """

    async def first_look(node: Node) -> tuple[bool, int]:
        await node.start()
        shop = node.map("shop")
        return await shop.get_many(KEYS) == KEYS, await shop.incr("count")

    async with asyncio.TaskGroup() as group:
        first = group.create_task(first_look(nodes[0]))
        await asyncio.wait([first], timeout=0.5)
        has_waited = not first.done()
        tasks = [first, *(group.create_task(first_look(node)) for node in nodes[1:])]
    for node in nodes:
        await node.abort()
    return has_waited, sorted(task.result() for task in tasks)


async def filled(nodes: list[Node]) -> list[Node]:
    """Start a new cluster, without the first node's wait for its peers, and write the entries."""
    with patch.object(service.Dumps, "_find_peers", AsyncMock(side_effect=set)):
        for node in nodes:
            await node.start()
    await nodes[0].map("shop").set_many(KEYS)
    await nodes[0].map("shop").incr("count", 10)
    return nodes


@pytest.mark.parametrize("at_once", [True, False], ids=["at once", "one by one"])
@pytest.mark.parametrize("label", [None, "machine"], ids=["hosts", "containers of one host"])
async def test_several_hosts_that_stop_and_start_lose_nothing(
    folder: Path, ports: list[int], at_once: bool, label: str | None
) -> None:
    """The first host waits for the others, so no read misses and no counter resets."""
    settings: dict[str, Any] = {} if label is None else {"host": label}  # Any: field values
    nodes = await filled([host(folder, ports, index, **settings) for index in range(3)])
    if at_once:
        await asyncio.gather(*(node.drain() for node in nodes))
    else:
        for node in nodes:
            await node.drain()

    has_waited, found = await first_looks(
        [host(folder, ports, index, **settings) for index in range(3)]
    )

    assert [(True, 11), (True, 12), (True, 13)] == found
    assert has_waited or at_once, "the first to leave has nothing but a note"


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
async def test_a_host_without_a_dump_waits_for_its_peers(
    folder: Path, ports: list[int], name: str
) -> None:
    """It is new, or has lost its folder. It cannot know that the cache is empty."""
    for node in await filled([host(folder, ports, 2, peers=())]):
        await node.drain()
    peers = tuple(f"{name}:{port}" for port in ports)

    has_waited, found = await first_looks(
        [host(folder, ports, index, peers=peers) for index in range(3)]
    )

    assert has_waited
    assert [(True, 11), (True, 12), (True, 13)] == found


async def test_a_script_without_data_does_not_end_the_wait_for_its_hosts_dump(
    folder: Path, ports: list[int]
) -> None:
    """The script runs the host member, so the host without a dump sees that host join."""
    peers = tuple(f"127.0.0.1:{port}" for port in ports[:2])

    def on(index: int, **settings: Any) -> Node:  # Any: field values
        settings = {"join_timeout": 60.0, "partition_count": 8, "secret": "s" * 32, **settings}
        return worker(folder / str(index), peers=peers, advertise=peers[index], **settings)

    for last in await filled([on(0)]):
        await last.drain()
    new = on(1)

    async def has_decided() -> bool:
        start = new._built and new._built.dumps._start
        return starting.done() or bool(start and start.phase is Phase.AWAITING_HOST)

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        await stack.enter_async_context(on(0, data=False))
        starting = group.create_task(stack.enter_async_context(new))
        await eventually(has_decided, within=60, what="the first round of the start")
        assert not starting.done()
        await stack.enter_async_context(on(0))
        await starting

        assert 11 == await new.map("shop").incr("count")


def _drop(entry: MutableEntry) -> None:
    entry.delete()


async def _assert_deletes_outlast_the_dump_of(late: Node, *, serving: Node) -> None:
    """Delete half of the missing keys by a processor and the others directly, and then start `late`."""
    shop, keys = serving.map("shop"), list(KEYS)
    await asyncio.gather(*(shop.execute(key, "drop") for key in keys[::2]))
    await shop.delete_many(keys[1::2])
    async with late:
        assert 10 == await late.map("shop").get("count")
        assert {} == await late.map("shop").get_many(KEYS)


async def test_a_late_dump_restores_no_key_that_was_deleted_while_it_was_missing(
    folder: Path, ports: list[int]
) -> None:
    """The second member has not seen the incomplete start, but owns half of the keys by then."""
    for node in await filled([host(folder, ports[:2], index) for index in range(2)]):
        await node.drain()
    first = host(folder, ports[:2], 0, join_timeout=0.5)
    second = host(folder, ports, 2, peers=first.config.peers[:1])
    for node in (first, second):
        node.register_processor("drop", _drop)

    async def is_spread() -> bool:
        return second.id in first.partition_table().owners and first.stats().settled

    async with first, second:
        await eventually(is_spread, within=20, what="partitions on the second member")
        await _assert_deletes_outlast_the_dump_of(host(folder, ports[:2], 1), serving=first)


async def test_deletes_outlast_a_late_dump_that_the_first_host_to_serve_cannot_name(
    folder: Path, ports: list[int]
) -> None:
    """That host has no dump, and only the second one knows which is missing."""
    for node in await filled([host(folder, ports, index) for index in (1, 2)]):
        await node.drain()
    new, second = host(folder, ports, 0, join_timeout=2.0), host(folder, ports, 1)
    for node in (new, second):
        node.register_processor("drop", _drop)

    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, (new, second)))
        await _assert_deletes_outlast_the_dump_of(host(folder, ports, 2), serving=new)


async def test_deletes_outlast_the_dump_of_a_migration_whose_reader_is_late(
    folder: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = (f"127.0.0.1:{ports[0]}",)
    (leaver,) = await filled([host(folder, ports, 0, leave_timeout=0.5, peers=peers)])
    survivor = host(folder, ports, 1, peers=peers, join_timeout=1.0, operation_timeout=30.0)
    survivor.register_processor("drop", _drop)
    with monkeypatch.context() as stuck:
        stuck.setattr(Repair, "_bring_up", AsyncMock())
        async with survivor:
            assert (await leaver.drain()).dumped
            stuck.undo()
            late = host(folder, ports, 0, peers=(survivor.address,))

            await _assert_deletes_outlast_the_dump_of(late, serving=survivor)


async def test_a_first_start_serves_without_a_peer_that_stays_away(
    folder: Path, ports: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    async with host(folder, ports, 0, join_timeout=0.5) as alone:
        assert 1 == await alone.map("shop").incr("count")

    assert "dumps.incomplete" not in caplog.text


@pytest.mark.parametrize("delay", ["the quorum", "a silent peer", "an earlier start"])
async def test_a_host_without_a_dump_still_waits_for_its_peers_after(
    folder: Path, ports: list[int], delay: str
) -> None:
    """Each of these lasts for the first host's whole `join_timeout`."""
    for node in await filled([host(folder, ports, 1, peers=())]):
        await node.drain()
    quorum = 2 if delay == "the quorum" else 1
    first, last, third = (
        host(folder, ports, index, member_quorum=quorum, join_timeout=timeout)
        for index, timeout in enumerate((4.0, 20.0, 20.0))
    )

    async def count() -> int:
        await first.start()
        await eventually(is_serving, within=60, what="the end of the start")
        return await first.map("shop").incr("count")

    async def is_serving() -> bool:
        return first._services.dumps._stage is Stage.SERVING

    async def has_begun() -> bool:
        return first._built is not None and first._services.dumps._start is not None

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for node in (first, last, third):
            stack.push_async_callback(node.abort)
        if delay == "an earlier start":
            async with host(folder, ports, 0, join_timeout=0.1):
                pass
        with socket.socket() as silent:
            if delay == "a silent peer":  # The system drops connections to a full backlog.
                silent.bind(("127.0.0.1", ports[2]))
                silent.listen(0)
                stack.enter_context(socket.create_connection(silent.getsockname()))
            counting = group.create_task(count())
            await eventually(has_begun, within=60, what="the end of the join")
        if delay == "the quorum":
            await asyncio.wait([counting], timeout=4.0)
        group.create_task(third.start())
        await asyncio.wait([counting], timeout=1.0)
        await last.start()

    assert 11 == counting.result()


async def _count_during_restart(survivor: Node, gone: Node, restarted: Node) -> int:
    """Increment a counter once `survivor` owns everything, and only then start the other host again."""

    async def has_taken_over() -> bool:
        return gone.id not in survivor.partition_table().owners

    await eventually(has_taken_over, within=20, what="a table without the other host")
    counting = asyncio.ensure_future(survivor.map("shop").incr("count"))
    await asyncio.wait([counting], timeout=0.5)
    status = survivor.inspect("status")  # `cache ready` reads this.
    assert (False, status["owned"]) == (status["settled"], status["awaiting_dumps"])
    async with restarted:
        assert KEYS == await survivor.map("shop").get_many(KEYS)
        return await counting


async def test_other_hosts_wait_for_the_dump_of_a_migration_that_timed_out(
    folder: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings: dict[str, Any] = {"peers": (f"127.0.0.1:{ports[0]}",), "operation_timeout": 30.0}
    (leaver,) = await filled([host(folder, ports, 0, leave_timeout=0.5, **settings)])
    with monkeypatch.context() as stuck:
        stuck.setattr(Repair, "_bring_up", AsyncMock())
        async with host(folder, ports, 1, **settings) as survivor:
            assert (await leaver.drain()).dumped
            stuck.undo()
            restarted = host(folder, ports, 0, peers=(survivor.address,))

            assert 11 == await _count_during_restart(survivor, leaver, restarted)


async def test_other_hosts_wait_for_the_dump_of_a_reader_that_was_killed(
    folder: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has loaded the dump, and dies before the other host has replicas."""
    settings: dict[str, Any] = {"replica_count": 2, "operation_timeout": 30.0}
    for node in await filled([host(folder, ports, 0, peers=(), **settings)]):
        await node.drain()
    reader, survivor, restarted = (host(folder, ports[:2], one, **settings) for one in (0, 1, 0))
    with monkeypatch.context() as stuck:
        stuck.setattr(Repair, "_bring_up", AsyncMock())
        stuck.setattr(service.Dumps, "discard_copied", Mock())  # As if both had started together.
        await reader.start()
        await survivor.start()
        await reader.abort()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(survivor.abort)

        assert 11 == await _count_during_restart(survivor, reader, restarted)


@pytest.mark.parametrize("cause", ["migration", "reader"])
async def test_a_host_that_restarts_while_it_waits_for_a_dump_waits_again(
    cause: str, folder: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings: dict[str, Any] = {"replica_count": 2, "leave_timeout": 0.5}
    (holder,) = await filled([host(folder, ports[:2], 0, peers=(), **settings)])
    survivor, returning, late = (host(folder, ports[:2], one, **settings) for one in (1, 1, 0))
    with monkeypatch.context() as stuck:
        stuck.setattr(Repair, "_bring_up", AsyncMock())
        stuck.setattr(service.Dumps, "discard_copied", Mock())
        if cause == "reader":
            await holder.drain()
            holder = host(folder, ports[:2], 0, **settings)
            await holder.start()
        await survivor.start()
        await (holder.abort() if cause == "reader" else holder.drain())

    async def is_holding() -> bool:
        return survivor._services.dumps._hold.is_active

    async def has_decided() -> bool:
        dumps = returning._built and returning._built.dumps
        return starting.done() or bool(dumps and any(dumps._progress().awaited.values()))

    await eventually(is_holding, within=20, what="the hold")
    await survivor.drain()
    starting = asyncio.ensure_future(returning.start())
    async with AsyncExitStack() as stack:
        stack.push_async_callback(returning.abort)
        await eventually(has_decided, within=20, what="the start or its wait")
        assert not starting.done()

        async with late:
            await starting
            assert 11 == await returning.map("shop").incr("count")


async def test_the_last_member_waits_for_a_joiner_that_an_unresponsive_peer_delays(
    folder: Path, ports: list[int]
) -> None:
    """It would otherwise dump on its own host, and the new member would serve an empty cache."""
    (last,) = await filled([host(folder, ports, 0, peers=())])
    joiner = host(folder, ports, 1, join_timeout=1.0)

    async def has_requested() -> bool:
        return bool(last._services.membership.joiners())

    with socket.create_server(("127.0.0.1", ports[2])):
        starting = asyncio.ensure_future(joiner.start())
        await eventually(has_requested, within=20, what="the request to join")
        await last.drain()
        await starting
    try:
        assert 11 == await joiner.map("shop").incr("count")
    finally:
        await joiner.abort()


async def test_members_that_share_a_volume_need_not_wait(folder: Path, ports: list[int]) -> None:
    """The first one finds the dumps of all, also of those that never come back."""
    shared = str(folder / "volume")
    nodes = await filled([host(folder, ports, index, dump_dir=shared) for index in range(3)])
    await asyncio.gather(*(node.drain() for node in nodes))

    async with host(folder, ports, 0, dump_dir=shared) as alone:
        assert KEYS == await alone.map("shop").get_many(KEYS)


async def test_hosts_wait_for_each_other_beside_a_member_without_data(
    folder: Path, ports: list[int]
) -> None:
    """It has begun the cluster and serves, but not what they bring."""
    for node in await filled([host(folder, ports, index) for index in range(2)]):
        await node.drain()

    async with host(folder, ports, 2, data=False):
        found = await first_looks([host(folder, ports, index) for index in range(2)])

    assert (True, [(True, 11), (True, 12)]) == found


async def test_a_member_that_does_not_answer_in_time_costs_no_dump(
    folder: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the others know which dumps count. Until one of them says so, none is removed."""
    for node in await filled([host(folder, ports, index) for index in range(2)]):
        await node.drain()
    asked, unanswered = service.Dumps._query, list[str]()

    async def ask(self: service.Dumps, member: Member) -> Reply | None:
        if not unanswered and self._history == DeleteHistory():
            unanswered.append(member.id)
            return None
        return await asked(self, member)

    monkeypatch.setattr(service.Dumps, "_query", ask)
    environment = replace(system_environment(), clock=Later(HOUR))
    _, found = await first_looks(
        [host(folder, ports, index, environment=environment) for index in range(2)]
    )

    assert unanswered
    assert [(True, 11), (True, 12)] == found


async def test_members_that_all_leave_do_not_warn_of_losses(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each member's entries are in its dump."""
    caplog.set_level(logging.INFO)
    workers = [worker(folder, replica_count=1) for _ in range(3)]
    for one in workers:
        await one.start()
    await workers[0].map("shop").set_many(KEYS)
    await asyncio.gather(*(one.drain() for one in workers))

    assert [] == [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


@pytest.mark.parametrize("leaves", [True, False])
async def test_a_table_that_comes_before_a_goodbye_is_no_alarm(
    folder: Path, caplog: pytest.LogCaptureFixture, leaves: bool
) -> None:
    """Another host may hear first that the last members left, and say that nobody has their entries."""
    async with worker(folder, replica_count=1) as first, worker(folder, replica_count=1) as last:
        if leaves:
            last._services.membership.announce_leaving()

        async def is_known() -> bool:
            return any(one.id == last.id and one.leaving == leaves for one in first.members())

        await eventually(is_known, within=20, what="the announcement")
        table = first.partition_table()
        row = Row(9, (last.id,), ())
        before = replace(table, rows=(row, *table.rows[1:]))
        staying = {one: at for one, at in table.addresses.items() if one != last.id}
        after = replace(table, rows=(Row(9, (), (), lost=9), *table.rows[1:]), addresses=staying)
        first._services.partitions._note_losses(before, after)

    warnings = [one for one in caplog.records if "partitions.lost" in one.msg]
    assert [logging.WARNING] * (not leaves) == [one.levelno for one in warnings]


async def test_a_client_is_not_served_before_all_dumps_are_loaded(
    folder: Path, ports: list[int]
) -> None:
    """The first host has only a note. An increment there would overwrite the counter of the second."""
    for node in await filled([host(folder, ports, index) for index in range(2)]):
        await node.drain()
    first, second = (host(folder, ports, index) for index in range(2))
    starting = asyncio.ensure_future(first.start())

    async def owns() -> bool:
        return first._built is not None and bool(first._services.replication.owned)

    await eventually(owns, within=20, what="the first table")
    async with ClusterClient([first.address], operation_timeout=30.0) as client:
        counting = asyncio.ensure_future(client.map("shop").incr("count"))
        await asyncio.wait([counting], timeout=0.5)
        await asyncio.gather(starting, second.start())
        count = await counting
    await asyncio.gather(first.abort(), second.abort())

    assert 11 == count


async def test_a_start_with_an_outlived_dump_is_a_warning(
    folder: Path, ports: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    """The second host ran for hours without the first one, which then starts before it."""
    async with host(folder, ports, 0, join_timeout=0.1) as first:
        await first.map("shop").set("old", 1)
    environment = replace(system_environment(), clock=Later(3 * HOUR))
    async with host(folder, ports, 1, environment, join_timeout=0.1) as second:
        await second.map("shop").set("new", 1)
        second._services.dumps._history = DeleteHistory(began_at=SystemClock.monotonic())

    async with (
        host(folder, ports, 0, environment, join_timeout=0.1),
        host(folder, ports, 1, environment),
    ):
        assert 1 == caplog.text.count("dumps.stale_start")


async def test_times_to_live_go_on_while_a_member_starts(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An hour passes between finding the dump and loading it."""
    async with worker(folder) as first:
        await first.map("shop").set("key", 1, ttl=HOUR / 2)
    after, prepare = later(folder, 0.0), service.Dumps.prepare

    def prepare_slowly(dumps: service.Dumps) -> None:
        prepare(dumps)
        object.__setattr__(after._environment.clock, "seconds", HOUR)

    monkeypatch.setattr(service.Dumps, "prepare", prepare_slowly)
    async with after:
        assert await after.map("shop").get("key") is None


@pytest.mark.parametrize(("seconds", "size"), [(0.0, 1), (2 * HOUR, 0)])
async def test_a_stop_counts_as_idle_time(folder: Path, seconds: float, size: int) -> None:
    """A session does not outlive `max_idle` in a dump."""
    maps = {"shop": MapPolicy(max_idle=HOUR)}
    async with worker(folder, maps=maps) as first:
        await first.map("shop").set("session", 1)

    async with later(folder, seconds, maps=maps) as after:
        assert size == await after.map("shop").size()


@pytest.mark.slow
async def test_a_late_dump_expires_no_entry_that_is_in_use(folder: Path) -> None:
    """Its entries are idle. They replace older versions, but not their own replicas that kept serving."""
    settings: dict[str, Any] = {  # Any: field values
        "maps": {"shop": MapPolicy(max_idle=HOUR)},
        "partition_count": 4,
        "tombstone_lifetime": 3 * HOUR,
    }
    async with worker(folder, **settings) as first:
        await first.map("shop").set_many({"used": 1, "replaced": 1})
    (path,) = dumps(folder)
    older = path.read_bytes()
    async with worker(folder, **settings) as second:
        await second.map("shop").set("replaced", 2)
    (path,) = dumps(folder)
    with path.open("rb") as dump:
        header, *rest = file.records(dump)
    path.write_bytes(older)
    assert isinstance(header, file.Header)

    async def is_loaded() -> bool:
        return not dumps(folder)

    async with worker(folder, **settings) as serving:
        with file.create(path.parent, "late") as late:
            file.append(late, structs.replace(header, monotonic=header.monotonic - 2 * HOUR))
            for record in rest:
                file.append(late, record)
        await eventually(is_loaded, within=20, what="the late dump")

        assert {"used": 1} == await serving.map("shop").get_many(["used", "replaced"])


async def test_a_dump_has_no_value_that_the_store_has_replaced(folder: Path) -> None:
    """The member leaves while the store's answer to a write is under way."""
    has_new = asyncio.Event()

    class Slow(Rows):
        async def load(self, key: Key) -> Any:  # Any: values of the map
            return self.rows.get(key)

        async def store(self, key: Key, value: Any, version: int) -> None:  # Any: as above
            self.rows[key] = value
            if value == "new":
                has_new.set()
                await first.wait_closed()

    stores = {"shop": StoreConfig(store=Slow(), timeout=30.0)}
    async with worker(folder, stores=stores) as first:
        await first.map("shop").set("key", "old")
        writing = asyncio.ensure_future(first.map("shop").set("key", "new"))
        await has_new.wait()
    with pytest.raises(CacheError):
        await writing

    async with later(folder, HOUR, stores=stores) as after:
        assert "new" == await after.map("shop").get("key")


@pytest.mark.parametrize("forgets", [False, True], ids=["a short run", "a long run"])
async def test_a_host_with_a_copy_of_everything_waits_for_one_that_ran_later(
    folder: Path, ports: list[int], caplog: pytest.LogCaptureFixture, forgets: bool
) -> None:
    """Both stopped together, and then the second one ran alone."""
    hosts = await filled([host(folder, ports, index, replica_count=2) for index in range(2)])

    async def are_settled() -> bool:
        return all(node.stats().settled and node.stats().owned for node in hosts)

    async def are_leaving() -> bool:
        return all(one.leaving for node in hosts for one in node._services.membership.members())

    await eventually(are_settled, within=20, what="two copies of everything")
    for node in hosts:
        node._services.dumps.begin_leave()
        node._services.membership.announce_leaving()
    await eventually(are_leaving, within=20, what="both announcements")
    for node in hosts:
        await node._services.dumps.write()
    await asyncio.gather(*(node.abort() for node in hosts))
    environment = replace(system_environment(), clock=Later(3 * HOUR))
    async with host(folder, ports, 1, environment, join_timeout=0.2) as alone:
        assert 110 == await alone.map("shop").incr("count", 100)
        if forgets:
            alone._services.dumps._history = DeleteHistory(began_at=SystemClock.monotonic())

    found = await first_looks([host(folder, ports, index, environment) for index in range(2)])

    assert (True, [(True, 111), (True, 112)]) == found
    assert forgets == ("dumps.outlived" in caplog.text)


@pytest.mark.slow
async def test_a_host_whose_clock_is_behind_starts_from_the_agreed_time(
    folder: Path, ports: list[int]
) -> None:
    """It stops first and starts alone, so it has not seen the version that its write must replace."""
    behind = replace(system_environment(), clock=Shifted(-HOUR))
    async with host(folder, ports, 0, join_timeout=0.2) as right:
        async with host(folder, ports, 1, behind):
            pass
        await right.map("shop").set("key", "old")

    async with host(folder, ports, 1, behind, join_timeout=0.2) as wrong:
        await wrong.map("shop").set("key", "new")
        async with host(folder, ports, 0) as right:
            assert 1 == right.stats().readings["dumps.entries_loaded"]
            assert "new" == await right.map("shop").get("key")


async def test_a_clock_that_is_ahead_after_a_reboot_advances_no_version(folder: Path) -> None:
    """That clock inflates the age of the dump, and the running member would adopt the result."""
    async with worker(folder) as first:
        await first.map("shop").set("key", 1)
    config = of_worker(folder)
    rebooted = replace(system_environment(), clock=Shifted(HOUR), clock_origin="another boot")

    async with worker(folder, data=False), Node(config, environment=rebooted) as after:
        assert 1 == await after.map("shop").get("key")
        assert wall_of(after._services.replication.hlc.last) < SystemClock.wall() + HOUR / 2


async def test_workers_without_entries_are_not_awaited(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Two of three had nothing to write."""
    workers = [worker(folder, replica_count=1) for _ in range(3)]
    for one in workers:
        await one.start()
    await workers[0].map("shop").set("key", 1)
    await asyncio.gather(*(one.drain() for one in workers))

    async with worker(folder) as after:
        assert 1 == await after.map("shop").get("key")
    assert "dumps.incomplete" not in caplog.text


@pytest.mark.parametrize("joins", [False, True])
async def test_a_load_ages_entries_renews_deletes_and_advances_the_clock(
    folder: Path, joins: bool
) -> None:
    """The writer's wall clock was ahead, and the next start is an hour later."""
    config = of_worker(folder)
    ahead = replace(system_environment(), clock=Shifted(5 * HOUR))
    async with Node(config, environment=ahead) as first:
        await first.map("shop").set_many({"kept": 1, "deleted": 1}, ttl=2 * HOUR)
        await first.map("shop").delete("deleted")

    async with AsyncExitStack() as stack:
        if joins:
            await stack.enter_async_context(later(folder, HOUR, data=False))
        after = await stack.enter_async_context(later(folder, HOUR))
        shop = after.map("shop")
        copy = after._services.replication.replicas[shop.partition_of("deleted")]
        delete = copy.entries("shop")[encode_key("deleted")]

        assert delete.expires_at > Later(HOUR).monotonic()
        assert 0 < (await shop.ttl("kept") or 0) <= HOUR
        await shop.set("kept", 2)
        assert 2 == await shop.get("kept")


async def test_a_fifo_is_no_dump(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Opening it would block the start."""
    os.mkfifo(folder / "pipe.dump")

    async with Node(ClusterConfig.local(dump_dir=str(folder))):
        assert "it is not a regular file" in caplog.text


@pytest.mark.parametrize("shares_folder", [False, True])
async def test_a_member_that_joins_one_that_is_dumping_waits_for_that_dump(
    folder: Path, ports: list[int], shares_folder: bool
) -> None:
    """The last member has stopped serving, but still answers."""
    # Any: field values
    settings: dict[str, Any] = {"dump_dir": str(folder)} if shares_folder else {}
    (last,) = await filled([host(folder, ports, 0, **settings)])
    last._services.dumps.begin_leave()
    last._services.membership.announce_leaving()
    await last._services.dumps.write()

    async def count() -> int:
        await early.start()
        return await early.map("shop").incr("count")

    async def has_asked() -> bool:
        return early._built is not None and early._services.dumps._history != DeleteHistory()

    early = host(folder, ports, 1, **settings)
    counting = asyncio.ensure_future(count())
    await eventually(has_asked, within=20, what="the question of the next member")
    assert early._services.replication.awaits_dumps
    await last._services.membership.leave()
    await last.abort()

    async with host(folder, ports, 0, **settings):
        assert 11 == await counting
        await early.close()


@pytest.mark.parametrize("ending", ["node closed", "cache closed", "failed"])
async def test_a_member_that_stops_during_its_start_keeps_what_it_took_over(
    folder: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """The old member has migrated everything to the new one, which still loads."""
    [old] = await filled([plain(folder, partition_count=8)])
    loading, loaded = asyncio.Event(), asyncio.Event()

    async def bring(self: service.Dumps) -> None:
        loading.set()
        await loaded.wait()

    monkeypatch.setattr(service.Dumps, "_send_found", bring)
    if ending == "failed":
        monkeypatch.setattr(SharedPort, "open", AsyncMock(side_effect=ConfigError("no port")))
    node = plain(folder, partition_count=8, resp_bind="127.0.0.1:0", peers=(old.address,))
    new: Node | ClusterCache[int] = ClusterCache(node.config, "shop") if "cache" in ending else node
    starting = asyncio.ensure_future(new.__aenter__())
    await loading.wait()
    assert 0 == (await old.drain()).dumped

    asyncio.get_running_loop().call_soon(loaded.set)
    await (node.wait_closed() if ending == "failed" else new.close())
    await asyncio.gather(starting, return_exceptions=True)

    async with plain(folder, partition_count=8) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


def _members_of_each_kind(config: ClusterConfig) -> dict[str, Node | ClusterCache[int] | App]:
    """Return a node, a cache and an app with these settings. None of them is started."""
    app = App("local://")
    app._location = OnCluster(config, "shop")  # As for a URL.
    return {"node": Node(config), "cache": ClusterCache(config, "shop"), "app": app}


@pytest.mark.parametrize("is_body_cancelled", [False, True])
@pytest.mark.parametrize("kind", ["node", "cache", "app"])
async def test_a_member_leaves_inside_a_cancelled_scope_of_anyio(
    folder: Path, kind: str, is_body_cancelled: bool
) -> None:
    """Such a scope cancels every `await` inside it, also after the first cancellation."""
    config = ClusterConfig.local(partition_count=8)
    [old] = await filled([Node(config)])
    config = config.with_changes(data_dir=str(folder))
    kinds = _members_of_each_kind(config.with_changes(peers=(old.address,)))

    with anyio.CancelScope() as scope:
        async with kinds[kind]:
            assert 0 == (await old.drain()).dumped
            scope.cancel()
            if is_body_cancelled:
                await asyncio.Event().wait()
        await asyncio.Event().wait()

    assert scope.cancelled_caught
    async with Node(config) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("turns", [1, 2, 4, 8, 16, 32])
async def test_the_last_member_dumps_although_its_close_is_cancelled(
    folder: Path, turns: int
) -> None:
    """`asyncio.run` turns the first Ctrl-C into such a cancellation."""
    [last] = await filled([worker(folder)])
    closing = asyncio.ensure_future(last.close())
    for _ in range(turns):
        await asyncio.sleep(0)

    assert closing.cancel()
    await asyncio.wait([closing])

    async with worker(folder) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("cancel_count", [1, 2])
@pytest.mark.parametrize("kind", ["node", "cache", "app"])
async def test_a_cancelled_start_keeps_what_it_took_over_unless_it_is_cancelled_again(
    folder: Path, kind: str, cancel_count: int
) -> None:
    """The old member has migrated everything to the new one, which still loads."""
    config = ClusterConfig.local(partition_count=8)
    [old] = await filled([Node(config)])
    loading, loaded = asyncio.Event(), asyncio.Event()
    loaders: list[service.Dumps] = []

    async def bring(self: service.Dumps) -> None:
        loaders.append(self)
        loading.set()
        await loaded.wait()

    async def has_reacted() -> bool:
        return loaders[0].is_closing or starting.done()

    config = config.with_changes(data_dir=str(folder))
    kinds = _members_of_each_kind(config.with_changes(peers=(old.address,)))
    with patch.object(service.Dumps, "_send_found", bring):
        starting = asyncio.ensure_future(kinds[kind].__aenter__())
        await loading.wait()
    assert 0 == (await old.drain()).dumped

    starting.cancel()
    await eventually(has_reacted, within=5, what="a reaction to the cancellation")
    if cancel_count == 1:
        loaded.set()
    else:
        assert starting.cancel()
    await asyncio.wait([starting])

    assert starting.cancelled()
    async with Node(config) as after:
        assert (KEYS if cancel_count == 1 else {}) == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("phase", ["loading", "opening resp_bind", "meeting the port's holder"])
def test_a_start_keeps_what_it_took_over_when_its_event_loop_ends(
    folder: Path, ports: list[int], phase: str
) -> None:
    """The old member has migrated everything to the new one, and `asyncio.run` cancels all tasks."""
    config = ClusterConfig.local(partition_count=8, bind=f"127.0.0.1:{ports[0]}")
    new = config.with_changes(dump_dir=str(folder))
    shop, waiting = ClusterCache[int](new, "shop"), asyncio.Event()

    async def stall(self: object) -> None:
        waiting.set()
        await asyncio.Event().wait()

    def members(self: Node) -> list[Member]:
        waiting.set()
        return [self._services.membership.local()]

    async def take_over() -> None:
        [old] = await filled([Node(config)])
        delays: dict[str, tuple[type, str, object]] = {
            "loading": (service.Dumps, "_send_found", stall),
            "opening resp_bind": (Node, "_open_resp_port", stall),
            "meeting the port's holder": (Node, "members", members),
        }
        with patch.object(*delays[phase]):
            opening = asyncio.ensure_future(shop.open())
            await waiting.wait()
            assert (True, False) == ((await old.drain()).complete, opening.done())

    async def read() -> Mapping[Key, object]:
        async with Node(new) as after:
            return await after.map("shop").get_many(KEYS)

    asyncio.run(take_over())

    assert KEYS == asyncio.run(read())


def test_a_start_dumps_when_its_event_loop_ends_before_it_has_the_clusters_time(
    folder: Path,
) -> None:
    """Partitions move to a member as soon as it has joined, however long the rest of its start takes."""
    config = ClusterConfig.local(partition_count=8, replica_count=1, dump_dir=str(folder))

    async def stall(self: Timekeeping) -> None:
        await asyncio.Event().wait()

    async def take_over() -> None:
        [old] = await filled([Node(config)])
        new = Node(config.with_changes(peers=(old.address,)))

        async def has_moved() -> bool:
            return len(old.partition_table().held_by(old.id)) == 4

        with patch.object(Timekeeping, "start", stall):
            starting = asyncio.create_task(new.start())
            await eventually(has_moved, within=5, what="the migration")
        assert not starting.done()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()  # As the end of `asyncio.run` does, so that both members must dump.
        await old.close()
        await asyncio.wait([starting])

    async def read() -> Mapping[Key, object]:
        async with Node(config.with_changes(join_timeout=0.2)) as after:
            return await after.map("shop").get_many(KEYS)

    asyncio.run(take_over())

    assert KEYS == asyncio.run(read())


@pytest.mark.parametrize("gets_table", [True, False])
async def test_a_start_that_closes_before_its_first_table_keeps_what_it_took_over(
    folder: Path, gets_table: bool
) -> None:
    """The coordinator has made it the only holder of some partitions, but those tables are delayed."""
    config = ClusterConfig.local(partition_count=8, replica_count=1, dump_dir=str(folder))
    [old] = await filled([Node(config)])
    timeout = config.leave_timeout if gets_table else 0.1
    new = Node(config.with_changes(peers=(old.address,), leave_timeout=timeout))
    delay = ExitStack()

    def ignore_tables(services: Services) -> None:
        delay.enter_context(patch.object(services.partitions, "_adopt"))

    async def has_moved() -> bool:
        return len(old.partition_table().held_by(old.id)) == 4

    async def has_all_keys() -> bool:
        return await old.map("shop").get_many(KEYS) == KEYS

    new.with_services(ignore_tables)
    starting = asyncio.create_task(new.start())
    await eventually(has_moved, within=5, what="the migration")
    if gets_table:
        delay.close()
    await new.close()
    await asyncio.gather(starting, return_exceptions=True)

    try:
        await eventually(has_all_keys, within=10, what="the return of the entries")
    finally:
        await old.close()


@pytest.mark.parametrize("error", [ConnectionError, ClosedError, asyncio.CancelledError])
async def test_a_start_that_fails_after_its_join_keeps_what_it_took_over(
    folder: Path, error: type[BaseException]
) -> None:
    """Partitions move to a member while the hook of its discovery waits for a registry."""
    config = ClusterConfig.local(partition_count=8, replica_count=1, dump_dir=str(folder))
    [old] = await filled([Node(config)])
    new = Node(config.with_changes(peers=(old.address,)))

    async def has_moved() -> bool:
        return len(old.partition_table().held_by(old.id)) == 4

    async def announce(self: Presence) -> None:
        await eventually(has_moved, within=5, what="the migration")
        raise error("the registry is down")

    async def has_all_keys() -> bool:
        return await old.map("shop").get_many(KEYS) == KEYS

    try:
        raised = ClosedError if error is asyncio.CancelledError else error
        with patch.object(Presence, "announce", announce), pytest.raises(raised):
            await new.start()

        await eventually(has_all_keys, within=10, what="the return of the entries")
    finally:
        await old.close()


async def test_the_dump_of_a_failed_start_leaves_an_older_dump_valid(
    folder: Path, ports: list[int]
) -> None:
    """It is the cluster's latest dump, so its delete history decides at the next start."""
    settings = {"partition_count": 8, "join_timeout": 1.0, "leave_timeout": 1.0}

    def hosts(seconds: float) -> list[Node]:
        environment = replace(system_environment(), clock=Later(seconds))
        return [host(folder, ports[:2], index, environment, **settings) for index in range(2)]

    async def has_moved() -> bool:
        return len(early.partition_table().held_by(early.id)) == 4

    async def announce(self: Presence) -> None:
        await eventually(has_moved, within=10, what="the migration")
        await early.close()
        raise ConnectionError("the registry is down")

    async def has_all_keys() -> bool:
        return await after[0].map("shop").get_many(KEYS) == KEYS

    early, late = await filled(hosts(0.0))
    await eventually(has_moved, within=10, what="the migration")
    await asyncio.gather(early.close(), late.close())
    early, late = hosts(HOUR)
    await early.start()
    await early.map("other").set_many(KEYS)
    with patch.object(Presence, "announce", announce), pytest.raises(ConnectionError):
        await late.start()

    after = hosts(HOUR + 10)
    try:
        await asyncio.gather(*(one.start() for one in after))
        await eventually(has_all_keys, within=10, what="the entries of the older dump")
    finally:
        await asyncio.gather(*(one.abort() for one in after))


@pytest.mark.parametrize("fails", [True, False])
async def test_a_founder_keeps_what_another_cluster_moved_to_it_during_its_start(
    folder: Path, fails: bool
) -> None:
    """A running cluster finds it while its discovery waits. It fails, or closes before its first table."""
    config = ClusterConfig.local(partition_count=8, replica_count=1, dump_dir=str(folder))
    [old] = await filled([Node(config.with_changes(name="a"))])  # The lower name coordinates.
    new = Node(config.with_changes(name="b", leave_timeout=0.1))
    delay, may_fail = ExitStack(), asyncio.Event()

    def ignore_tables(services: Services) -> None:
        delay.enter_context(patch.object(services.partitions, "_adopt"))

    async def announce(self: Presence) -> None:
        await old._services.membership.meet([new.address])
        await may_fail.wait()
        raise ConnectionError("the registry is down")

    async def has_moved() -> bool:
        return len(old.partition_table().held_by(old.id)) == 4

    async def has_all_keys() -> bool:
        return await old.map("shop").get_many(KEYS) == KEYS

    if not fails:
        new.with_services(ignore_tables)
    with delay, patch.object(Presence, "announce", announce):
        starting = asyncio.create_task(new.start())
        await eventually(has_moved, within=5, what="the migration")
        if fails:
            may_fail.set()
        else:
            await new.close()
        await asyncio.gather(starting, return_exceptions=True)

    try:
        await eventually(has_all_keys, within=10, what="the return of the entries")
    finally:
        await old.close()


async def test_a_founder_whose_start_fails_keeps_the_entries_of_a_merge(folder: Path) -> None:
    """It has its own table when a running cluster finds it, so it receives the entries as their owner."""
    config = ClusterConfig.local(partition_count=8, replica_count=1, dump_dir=str(folder))
    [old] = await filled([Node(config.with_changes(name="a"))])
    new = Node(config.with_changes(name="b"))

    async def has_moved() -> bool:
        return len(old._services.replication.replicas) == 4

    async def fail_after_merge(self: service.Dumps) -> None:
        await old._services.membership.meet([new.address])
        await eventually(has_moved, within=5, what="the merge")
        raise MemoryError

    async def has_all_keys() -> bool:
        return await old.map("shop").get_many(KEYS) == KEYS

    try:
        with patch.object(service.Dumps, "open", fail_after_merge), pytest.raises(MemoryError):
            await new.start()
        await eventually(has_all_keys, within=5, what="the return of the entries")
    finally:
        await old.close()


async def test_a_start_that_closes_without_entries_takes_over_none_while_it_stops() -> None:
    """Its connections stay open while it withdraws from the discovery, which may need a round trip."""
    config = ClusterConfig.local(partition_count=8, replica_count=1)
    [old] = await filled([Node(config)])
    new = Node(config.with_changes(peers=(old.address,)))
    has_joined = asyncio.Event()

    async def announce(self: Finder) -> None:
        has_joined.set()
        await asyncio.Event().wait()

    async def has_moved() -> bool:
        return len(old.partition_table().held_by(old.id)) < 8

    async def withdraw(self: Finder) -> None:
        with suppress(AssertionError):
            await eventually(has_moved, within=0.3, what="a migration")

    with patch.object(Finder, "announce", announce), patch.object(Finder, "withdraw", withdraw):
        starting = asyncio.create_task(new.start())
        await has_joined.wait()
        await new.close()
        await asyncio.gather(starting, return_exceptions=True)

    try:
        assert KEYS == await old.map("shop").get_many(KEYS)
    finally:
        await old.abort()


async def test_a_start_that_fails_without_entries_takes_over_none_before_it_closes() -> None:
    """The event loop runs between the failure and the close, and no dump would keep such entries."""
    config = ClusterConfig.local(partition_count=8, replica_count=1)
    [old] = await filled([Node(config)])
    new = Node(config.with_changes(peers=(old.address,)))
    close = new.close

    async def has_moved() -> bool:
        return len(old.partition_table().held_by(old.id)) < 8

    async def close_late() -> None:
        with suppress(AssertionError):
            await eventually(has_moved, within=0.3, what="a migration")
        await close()

    failing = patch.object(Presence, "announce", side_effect=ConnectionError)
    with failing, patch.object(new, "close", close_late), pytest.raises(ConnectionError):
        await new.start()

    try:
        assert KEYS == await old.map("shop").get_many(KEYS)
    finally:
        await old.abort()


def test_a_cancelled_start_dumps_when_its_event_loop_ends_as_it_begins_to_serve(
    folder: Path,
) -> None:
    """The cancellation makes `close` wait for the start, which the end of the loop then interrupts."""
    config = ClusterConfig.local(partition_count=8, dump_dir=str(folder))
    loading, loaded, serving = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def bring(self: service.Dumps) -> None:
        loading.set()
        await loaded.wait()

    async def stall(self: Node) -> None:
        serving.set()
        await asyncio.Event().wait()

    async def take_over() -> None:
        [old] = await filled([Node(config.with_changes(dump_dir=None))])
        node = Node(config.with_changes(peers=(old.address,)))
        with (
            patch.object(service.Dumps, "_send_found", bring),
            patch.object(Node, "_open_resp_port", stall),
        ):
            starting = asyncio.ensure_future(node.start())
            await loading.wait()
            assert (await old.drain()).complete
            starting.cancel()
            loaded.set()
            await serving.wait()

    async def read() -> Mapping[Key, object]:
        async with Node(config) as after:
            return await after.map("shop").get_many(KEYS)

    asyncio.run(take_over())

    assert KEYS == asyncio.run(read())


INTERRUPTED = """
import asyncio, sys
from cache import SyncCache
from cache.cluster.dumps.service import Dumps
from cache.durable import App, SyncApp

async def bring(self):
    print("loading", flush=True)
    while not self.is_closing:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.2)  # The start outlasts the main thread.

Dumps._send_found = bring
kind, url = sys.argv[1:]
(SyncCache.open(url) if kind == "cache" else SyncApp(App(url))).start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cache", "app"])
async def test_ctrl_c_during_a_blocking_start_keeps_what_it_took_over(
    folder: Path, kind: str
) -> None:
    config = ClusterConfig.local(partition_count=8)
    [old] = await filled([Node(config)])
    url = f"cluster://127.0.0.1:0/shop?peers={old.address}&partition_count=8&data_dir={folder}"
    new = await asyncio.create_subprocess_exec(
        sys.executable, "-c", INTERRUPTED, kind, url, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert new.stdout is not None
        await new.stdout.readline()
        assert 0 == (await old.drain()).dumped
    finally:
        new.send_signal(signal.SIGINT)
        await new.communicate()

    async with Node(config.with_changes(data_dir=str(folder))) as after:
        assert KEYS == await after.map("shop").get_many(KEYS)


@pytest.mark.parametrize("field", ["dump_dir", "data_dir"])
async def test_siblings_of_two_names_may_share_a_volume(folder: Path, field: str) -> None:
    config = ClusterConfig.local(partition_count=8, **{field: str(folder / "volume")})

    for run in (1, 2):
        for app in ("shop", "sessions"):
            async with Node(config.with_changes(discovery=Siblings(app, folder))) as node:
                assert run == await node.map("map").incr("runs")
                await node.consistent.counter("runs").add(1)
                assert run == await node.consistent.counter("runs").get()


@pytest.mark.parametrize("kind", ["siblings", "named", "unnamed"])
async def test_a_start_creates_no_folder_that_others_may_write_to(folder: Path, kind: str) -> None:
    """A daemon may run with a umask of 0, and whoever may write to a folder can replace what it holds."""
    config = ClusterConfig.local(bind="127.0.0.1:0", data_dir=str(folder / "volume" / "data"))
    changes: dict[str, Any] = {  # Any: field values
        "siblings": {"discovery": Siblings("shop", folder), "advertise": host_address(folder)},
        "named": {"name": "one", "dump_lifetime": None},
        "unnamed": {},
    }

    before = os.umask(0)
    try:
        async with Node(config.with_changes(partition_count=8, **changes[kind])):
            pass
    finally:
        os.umask(before)

    assert 0o700 == (folder / "volume").stat().st_mode & 0o777


@pytest.mark.parametrize(("before", "after"), [(None, "b"), ("a", None), ("a", "b")])
async def test_a_change_of_data_dir_begins_no_second_log(
    folder: Path, before: str | None, after: str | None
) -> None:
    """Calls fail during the reload and after it, until the operator has moved the log."""
    old_dir, new_dir = (name and str(folder / name) for name in (before, after))
    async with worker(folder, partition_count=8, data_dir=old_dir) as old:
        counter = old.consistent.counter("c")
        async with worker(folder, partition_count=8, data_dir=new_dir) as new:
            with pytest.raises(CacheError, match="change of `data_dir`"):
                await new.consistent.counter("c").add(1)
        await counter.add(5)

    async with worker(folder, partition_count=8, data_dir=new_dir) as new:
        with pytest.raises(CacheError, match="change of `data_dir`"):
            await new.consistent.counter("c").add(1)
        siblings = Siblings("shop", folder)
        siblings.log_folder(old_dir).rename(siblings.log_folder(new_dir))

        assert 5 == await new.consistent.counter("c").get()


LIMITED: Final[dict[str, dict[str, Any]]] = {  # Any: field values
    "memory": {"limits": LimitsConfig(memory_bytes_max=2_000_000)},
    "max_bytes": {"maps": {"shop": MapPolicy(max_bytes=2_000_000)}},
    "max_entries": {"maps": {"sh*": MapPolicy(max_entries=240)}},
}


def limited(folder: Path, limit: str, join_timeout: float = 20.0) -> Node:
    return worker(folder, partition_count=20, join_timeout=join_timeout, **LIMITED[limit])


async def five_with_more_than_one_holds(folder: Path, limit: str) -> list[Node]:
    workers = [limited(folder, limit) for _ in range(5)]
    await asyncio.gather(*(one.start() for one in workers))

    async def is_balanced() -> bool:
        return all(one._services.replication.budget.replicas_per_member == 8 for one in workers)

    await eventually(is_balanced, within=15.0, what="balanced partitions")
    await workers[0].map("shop").set_many(dict.fromkeys(KEYS, bytes(8000)))
    assert len(KEYS) == await workers[0].map("shop").size()
    return workers


async def size_after_a_start(folder: Path, limit: str) -> int:
    workers = [limited(folder, limit) for _ in range(5)]
    await asyncio.gather(*(one.start() for one in workers))
    size = await workers[0].map("shop").size()
    await asyncio.gather(*(one.close() for one in workers))
    return size


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITED)
async def test_a_restart_keeps_more_entries_than_one_worker_can_hold(
    folder: Path, caplog: pytest.LogCaptureFixture, limit: str
) -> None:
    """The first worker waits for the others. If they do not come, it evicts with a warning."""
    old = await five_with_more_than_one_holds(folder, limit)
    await asyncio.gather(*(one.close() for one in old))

    assert len(KEYS) == await size_after_a_start(folder, limit)
    assert "dumps.few_members" not in caplog.text
    async with limited(folder, limit, join_timeout=0.2) as alone:
        assert 0 < await alone.map("shop").size() < len(KEYS)
    assert 1 == caplog.text.count("dumps.few_members")


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITED)
async def test_scripts_without_a_limit_evict_nothing_between_a_stop_and_a_start(
    folder: Path, limit: str
) -> None:
    """Their dumps pass on the number of workers, so the first new worker still waits for the others."""
    old = await five_with_more_than_one_holds(folder, limit)
    await asyncio.gather(*(one.close() for one in old))

    first, overlapping, last = (worker(folder, partition_count=20) for _ in range(3))
    async with first, overlapping:
        await first.close()
    async with last:
        assert len(KEYS) == await last.map("shop").size()

    assert len(KEYS) == await size_after_a_start(folder, limit)


@pytest.mark.slow
async def test_a_lone_worker_waits_for_its_missing_siblings_only_once(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = await five_with_more_than_one_holds(folder, "memory")
    await asyncio.gather(*(one.close() for one in old))

    for _ in range(2):
        async with limited(folder, "memory", join_timeout=0.2):
            pass

    assert 1 == caplog.text.count("dumps.few_members")


@pytest.mark.slow
async def test_hosts_with_a_lower_replica_count_load_their_dumps_once_all_have_started(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The table has the coordinator's number of replicas, so it never shrinks to theirs."""
    ports = [free_port() for _ in range(5)]

    def hosts(*replica_counts: int) -> list[Node]:
        settings = {"partition_count": 20, "join_timeout": 8.0, **LIMITED["max_entries"]}
        return [
            host(folder, ports, index, replica_count=count, **settings)
            for index, count in enumerate(replica_counts)
        ]

    async def is_balanced() -> bool:
        return all(one._services.replication.budget.replicas_per_member == 8 for one in old)

    old = hosts(2, 2, 2, 2, 2)
    await asyncio.gather(*(one.start() for one in old))
    await eventually(is_balanced, within=15.0, what="balanced partitions")
    await old[0].map("shop").set_many(KEYS)
    await asyncio.gather(*(one.close() for one in old))

    await first_looks(hosts(3, 2, 2, 2, 2))

    assert "dumps.few_members" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["memory", "max_entries"])
async def test_a_full_stop_evicts_nothing_although_one_worker_announces_it_last(
    folder: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """Until then, the table moves all replicas to that worker."""
    *others, last = await five_with_more_than_one_holds(folder, limit)
    until_capacity = Leaving._until_capacity
    replication = last._services.replication

    async def announce_late(leaving: Leaving, footprint: Footprint, deadline: float) -> None:
        await until_capacity(leaving, footprint, deadline)
        if leaving._replication is replication:
            await asyncio.gather(*closing)
            for ownership in list(replication.owned.values()):
                last._services.commits.trim(ownership, ["shop"])

    monkeypatch.setattr(Leaving, "_until_capacity", announce_late)
    last._services.dumps.is_closing = True
    closing = [asyncio.ensure_future(one.close()) for one in others]
    await last.close()

    assert len(KEYS) == await size_after_a_start(folder, limit)


@pytest.mark.slow
@pytest.mark.parametrize("outlasts_the_wait", [False, True])
async def test_a_full_stop_waits_for_a_slow_flush_and_evicts_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch, *, outlasts_the_wait: bool
) -> None:
    """The flushing worker would otherwise receive the whole cache."""
    *others, slow = await five_with_more_than_one_holds(folder, "memory")
    services, until_capacity = slow._services, Leaving._until_capacity
    queries: list[object] = []
    closing: list[asyncio.Future[None]] = []
    closing_members = others[0]._services.dumps.closing_members

    async def count_query() -> object:
        queries.append(response := await closing_members())
        return response

    async def has_waited() -> bool:
        return len(queries) >= 10 or closing[0].done()

    async def flush(*_: object, **__: object) -> None:
        closing.extend(asyncio.ensure_future(one.close()) for one in others)
        if outlasts_the_wait:
            await asyncio.gather(*closing)
            for ownership in list(services.replication.owned.values()):
                services.commits.trim(ownership, ["shop"])
        else:
            await eventually(has_waited, within=15.0, what="ten checks of the closing members")
            assert [False] * 5 == [one.leaving for one in slow.members() if one.holds_data]

    async def wait_briefly(leaving: Leaving, footprint: Footprint, _: float) -> None:
        await until_capacity(leaving, footprint, 0.0)

    if outlasts_the_wait:
        monkeypatch.setattr(Leaving, "_until_capacity", wait_briefly)
    monkeypatch.setattr(others[0]._services.dumps, "closing_members", count_query)
    monkeypatch.setattr(services.leaving._behind, "flush", flush)
    for one in others:
        one._services.dumps.is_closing = True
    await slow.close()
    await asyncio.gather(*closing)
    monkeypatch.undo()

    assert len(KEYS) == await size_after_a_start(folder, "memory")


@pytest.mark.slow
async def test_members_leave_with_a_warning_if_too_few_stay(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("cache.cluster.leaving.STARTER_TIMEOUT", 0.1)
    monkeypatch.setattr("cache.cluster.leaving.STARTER_TIMEOUT", 0.1)
    first, *others, last = await five_with_more_than_one_holds(folder, "memory")

    await first.close()
    assert "leaving.few_members" not in caplog.text
    await asyncio.gather(*(one.close() for one in others))
    await last.close()

    assert "leaving.few_members" in caplog.text


@pytest.mark.slow
async def test_a_worker_that_is_closed_while_it_waits_for_room_evicts_nothing(folder: Path) -> None:
    """It has received an entry, so it must not simply stop."""
    old = await five_with_more_than_one_holds(folder, "memory")
    await asyncio.gather(*(one.close() for one in old))
    node = limited(folder, "memory", join_timeout=8.0)
    starting = asyncio.ensure_future(node.start())

    async def is_waiting() -> bool:
        return node._built is not None and node._built.dumps._start is not None

    await eventually(is_waiting, within=15.0, what="the wait for members")
    dump = node._services.dumps.folder.found[0]
    offer = loading._offer_of(next(dump.blocks()))
    await node._services.dumps._loader._send_offer(offer, dump.written_at, lambda: False)
    await node.close()
    await asyncio.gather(starting, return_exceptions=True)

    assert len(KEYS) == await size_after_a_start(folder, "memory")


def test_a_hand_over_leaves_time_for_a_dump() -> None:
    """Before blocking code gives up, and before gunicorn or Kubernetes kill the process."""
    assert ClusterConfig.lan().leave_timeout + 5 <= EXIT_TIMEOUT < 30


async def test_a_worker_that_misses_the_holder_of_its_port_begins_no_cluster(
    ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The holder ends between the attempts to bind and to join; the worker takes the port then."""
    config, join = ClusterConfig.local(bind=f"127.0.0.1:{ports[0]}"), MembershipService.join
    holder = socket.create_server(("127.0.0.1", ports[0]))

    async def join_late(membership: MembershipService, timeout: float) -> bool:
        holder.close()
        return await join(membership, timeout)

    monkeypatch.setattr(MembershipService, "join", join_late)
    async with ClusterCache[int](config, "shop") as shop:
        assert config.bind == shop.node.address


async def test_a_host_that_waits_for_dumps_serves_only_after_a_merge(
    folder: Path, ports: list[int]
) -> None:
    """The host with the dump began a cluster of its own, whose table may lose."""
    for node in await filled([host(folder, ports, index) for index in range(2)]):
        await node.drain()

    async with AsyncExitStack() as stack:
        first = host(folder, ports, 0)
        starting = asyncio.ensure_future(stack.enter_async_context(first))

        async def owns() -> bool:
            return first._built is not None and bool(first._services.replication.owned)

        await eventually(owns, within=20, what="the first table")
        await stack.enter_async_context(host(folder, ports, 1, peers=(), name="z"))
        await starting
        assert KEYS == await first.map("shop").get_many(KEYS)


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_worker_does_not_join_the_last_holder_of_its_port(
    ports: list[int], has_left: bool
) -> None:
    """It would be alone a moment later, and the next worker would begin an empty cluster at the port."""
    config = ClusterConfig.local(bind=f"127.0.0.1:{ports[0]}")
    last, shop = Node(config), ClusterCache[int](config, "shop")
    await last.start()
    last._services.membership.announce_leaving()
    if has_left:
        last._services.membership._swim.leave(SystemClock.monotonic())
    opening = asyncio.ensure_future(shop.open())

    async def was_asked() -> bool:
        return last.stats().readings["rpc.requests"] > 1

    await eventually(was_asked, within=20, what="the worker's attempts to join")
    await last.abort()
    await opening

    async with shop:
        assert config.bind == shop.node.address


@pytest.mark.slow
async def test_workers_stay_together_if_the_holder_of_their_port_leaves_as_they_join(
    folder: Path, ports: list[int]
) -> None:
    """The holder has told neither of the other. Apart, one of them would serve an empty cache."""
    config = ClusterConfig.local(bind=f"127.0.0.1:{ports[0]}", dump_dir=str(folder))
    config = config.with_changes(gossip=replace(config.gossip, rejoin_interval=HOUR))
    holder, shops = Node(config), [ClusterCache[int](config, "shop") for _ in range(2)]
    await holder.start()
    await holder.map("shop").incr("count", 100)

    async def have_joined() -> bool:
        return len(Standbys(config.bind).find()) == len(shops)

    async with AsyncExitStack() as stack:
        for close in (holder.close, *(shop.close for shop in shops)):
            stack.push_async_callback(close)
        with patch.object(holder._services.membership._driver, "post"):
            counting = asyncio.gather(*(shop.incr("count") for shop in shops))
            await eventually(have_joined, within=20, what="the joins")
            assert (await holder.drain()).dumped

        assert [101, 102] == sorted(await counting)
        assert not any(shop.node.stats().readings["partitions.forks_merged"] for shop in shops)


@pytest.mark.slow
async def test_siblings_that_other_hosts_join_wait_for_them_without_peers(
    folder: Path, ports: list[int]
) -> None:
    """The first host only advertises its address, and it stops first."""

    def hosts() -> list[Node]:
        seed, secret = f"127.0.0.1:{ports[0]}", "a shared secret"
        return [
            worker(folder, advertise=seed, secret=secret, replica_count=1, join_timeout=20.0),
            host(folder, ports, 1, peers=(seed,), secret=secret),
        ]

    for node in await filled(hosts()):
        await node.close()

    assert (True, [(True, 11), (True, 12)]) == await first_looks(hosts())


@pytest.mark.parametrize("joins", [False, True], ids=["forms", "joins"])
@pytest.mark.parametrize("name", ["!first", "~last"])
async def test_an_older_dump_restores_nothing_whose_replacement_was_evicted(
    folder: Path, monkeypatch: pytest.MonkeyPatch, joins: bool, name: str
) -> None:
    """The dumps load in either order. An entry that reads have kept stays, although it is the oldest."""
    monkeypatch.setattr("cache.cluster.replication.evictions.KEPT_MAX", 1)
    policy = MapPolicy(max_bytes=4000, eviction="lru")
    settings: Any = {"partition_count": 1, "maps": {"shop": policy}}  # Any: field values
    old = {"read": "old", "deleted": "old", "overwritten": "old"}
    async with worker(folder, **settings) as first:
        await first.map("shop").set_many(old)
    (path,) = dumps(folder)
    older = path.read_bytes()
    async with worker(folder, **settings) as second:
        shop = second.map("shop")
        await shop.delete("deleted")
        await shop.set("overwritten", "new")
        for number in range(30):
            assert await shop.get("read")
            await shop.set(number, 1)
    # Make room, so that the next start does not evict the old values by chance.
    settings["maps"] = {"shop": replace(policy, max_bytes=40_000)}
    path.with_stem(name).write_bytes(older)

    async with AsyncExitStack() as stack:
        if joins:
            await stack.enter_async_context(worker(folder, data=False, **settings))
        shop = (await stack.enter_async_context(worker(folder, **settings))).map("shop")

        assert {"read": "old"} == await shop.get_many(old)
        assert 1 == await shop.get(29)


SMALL_FRAMES: Final = LimitsConfig(
    value_bytes_max=16 * 1024, key_bytes_max=1024, frame_bytes_max=96 * 1024
)


@pytest.mark.slow
@pytest.mark.parametrize("excess", ["entries", "large results", "small results"])
async def test_a_dump_reaches_its_owners_although_a_block_exceeds_a_frame(
    folder: Path, excess: str
) -> None:
    """The member that finds the dump does not own the partition."""
    settings = {"partition_count": 1, "limits": SMALL_FRAMES}
    values = {key: bytes(8000 if excess == "entries" else 1) for key in list(KEYS)[:30]}
    async with worker(folder, dump_dir=str(folder / "old"), **settings) as old:
        await old.map("shop").set_many(values)
        count, size = {"large results": (30, 8000), "small results": (3000, 40)}.get(excess, (0, 0))
        done = [
            OperationRecord(number, "shop", encode_key("key-0"), bytes(size), ttl=60.0)
            for number in range(1, count + 1)
        ]
        old._services.replication.remember(old._services.replication.replicas[0], done)
    Siblings("shop", folder).dump_link().unlink()

    async with worker(folder, **settings) as first, worker(folder, **settings) as second:
        (path,) = dumps(folder)
        path.rename(Siblings("shop", folder).folder() / path.name)
        assert first.id == second.partition_table().rows[0].owner
        second._services.dumps.folder.find()

        async def is_loaded() -> bool:
            return not dumps(folder)

        await eventually(is_loaded, within=10.0, what="the load")

        assert values == await second.map("shop").get_many(values)
        kept = {(one.id, one.result) for one in operations(first).values()}
        assert {(one.id, one.result) for one in done} <= kept


@pytest.mark.slow
async def test_a_host_that_handed_over_everything_reports_no_loss_when_it_returns(
    folder: Path, ports: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    """Its empty dump is outlived like any other, but has nothing to lose."""
    stays, leaves = await filled([host(folder, ports, index) for index in range(2)])
    await leaves.drain()
    assert dumps(folder)
    stays._services.dumps._history = DeleteHistory(began_at=SystemClock.monotonic() - HOUR)

    environment = replace(system_environment(), clock=Later(HOUR))
    async with host(folder, ports, 1, environment):
        assert [] == dumps(folder)
    await stays.abort()

    assert "dumps.outlived" not in caplog.text


@pytest.mark.parametrize("joins", [False, True], ids=["forms", "joins"])
async def test_a_dumped_value_that_fits_no_frame_is_discarded(
    folder: Path, caplog: pytest.LogCaptureFixture, joins: bool
) -> None:
    """The limit was lowered. The value could never be replicated, and so neither could its partition."""
    async with worker(folder, partition_count=1) as first:
        await first.map("shop").set_many({"large": b"x" * 400_000, "small": 1})
    limits = LimitsConfig(value_bytes_max=65_536, frame_bytes_max=262_144)
    settings: Any = {"partition_count": 1, "limits": limits}  # Any: field values

    async with AsyncExitStack() as stack:
        if joins:
            await stack.enter_async_context(worker(folder, data=False, **settings))
        shop = (await stack.enter_async_context(worker(folder, **settings))).map("shop")

        assert ["small"] == list(await shop.get_many(["large", "small"]))
        assert "dumps.too_large" in caplog.text


@pytest.mark.sim
def test_a_dumped_result_that_fits_no_frame_blocks_no_backup(folder: Path) -> None:
    """The client has not reported the end of its `pop`, so the dump has the popped value."""
    limits = LimitsConfig(value_bytes_max=65_536, frame_bytes_max=262_144)

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client()
        await client.map("shop").set_many({"large": bytes(400_000), "small": 1})
        await client.map("shop").pop("large")
        await cluster.remove_member(0)
        await client.close()
        assert [True] == [path.stat().st_size > 400_000 for path in dumps(folder)]

        await cluster.restart(0, limits=limits)
        await cluster.add_member(limits=limits)
        await cluster.wait_for_convergence()

        assert 2 == len(await cluster.copies("shop", "small"))

    run_cluster(scenario, size=1, partition_count=1, dump_dir=str(folder))


async def test_a_dumped_write_that_fits_no_frame_still_reaches_its_store(folder: Path) -> None:
    """The write was acknowledged, and only the queue has it."""
    rows, items = Rows(), {"large": b"x" * 400_000}
    stores = {"shop": StoreConfig(store=rows, read=False, write="behind", delay=0.01)}
    async with worker(folder, partition_count=1, stores=stores, leave_timeout=0.1) as first:
        await first.map("shop").set_many(items)
    rows.is_down = False
    limits = LimitsConfig(value_bytes_max=65_536, frame_bytes_max=262_144)

    async with worker(folder, partition_count=1, stores=stores, limits=limits):
        pass  # A leaving member flushes its queues.

    assert items == rows.rows


async def test_a_replica_returns_an_entry_whose_results_exceed_a_frame(folder: Path) -> None:
    """The reply names every operation, so that none takes effect again."""
    settings = {"partition_count": 1, "limits": SMALL_FRAMES}
    async with worker(folder, **settings) as first, worker(folder, **settings) as second:
        await first.map("shop").set("key", 1)
        key, replication = encode_key("key"), first._services.replication
        done = [OperationRecord(one, "shop", key, bytes(8000), ttl=60.0) for one in range(1, 31)]
        replication.remember(replication.replicas[0], done)

        request = FetchEntries(0, [("shop", key)])
        reply = await second._services.replication.rpc.call(first.address, request, timeout=5.0)

        assert isinstance(reply, Entries)
        assert {one.id for one in done} <= {one.id for one in reply.operations}
