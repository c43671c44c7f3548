"""The SQLite store: exclusive ownership, real crashes, full disks and forks."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

import pytest

from cache.cluster.raft.storage import (
    AppendToLog,
    PutValue,
    RemoveGroup,
    SqliteStorage,
    StoredLogEntry,
    records,
)
from cache.cluster.raft.storage.base import StorageState
from cache.errors import (
    CorruptStorageError,
    StorageError,
    StorageFullError,
    StorageMismatchError,
)
from tests.unit.cluster.raft.storage.support import IDENTITY, append, entries, swap

BATCH: Final = 3
"""Entries in one commit of the writer below."""

PRELUDE: Final = """
import asyncio, gc, json, os, resource, signal, sys, warnings
from cache.cluster.raft.storage import *
warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 and later warn of a fork beside threads.
signal.alarm(60)
folder = sys.argv[1]
identity = Identity("cluster", "node1")
"""

WRITER: Final = """
async def write(storage, group):
    while True:
        first = storage.group(group).last_index + 1
        batch = [StoredLogEntry(i, 1, b"%s %d" % (group.encode(), i)) for i in range(first, first + 3)]
        number = batch[-1].index // 3
        await storage.commit(AppendToLog(group, batch), PutValue("done", group.encode(), b"%d" % number))
        os.write(1, json.dumps([group, number]).encode() + b"\\n")

async def main():
    storage = SqliteStorage(folder, identity)
    await storage.open()
    async with asyncio.TaskGroup() as group:
        for name in ("a", "b", "c", "d"):
            group.create_task(write(storage, name))

asyncio.run(main())
"""


def start(program: str, folder: Path, *, before: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    command = [*before, sys.executable, "-c", PRELUDE + program, str(folder)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(program: str, folder: Path, *, before: tuple[str, ...] = ()) -> Any:  # Any: JSON
    with start(program, folder, before=before) as process:
        output, errors = process.communicate(timeout=60)
    assert (0, "") == (process.returncode, errors)
    return json.loads(output)


@pytest.mark.slow
def test_no_kill_loses_an_acknowledged_commit_or_tears_one(tmp_path: Path) -> None:
    """A real process, killed again and again between and inside of commits of four writers."""
    rng = Random(5)
    acknowledged = dict.fromkeys("abcd", 0)
    for _ in range(12):
        with start(WRITER, tmp_path) as process:
            assert process.stdout is not None
            for _ in range(rng.randrange(1, 60)):
                group, number = json.loads(process.stdout.readline())
                acknowledged[group] = number
            process.kill()
            for line in process.stdout.readlines():
                group, number = json.loads(line)
                acknowledged[group] = number
        assert -9 == process.returncode

        found = asyncio.run(_contents(tmp_path))

        for group, (stored, done, problems) in found.items():
            assert stored == [b"%s %d" % (group.encode(), i + 1) for i in range(len(stored))]
            assert len(stored) >= BATCH * acknowledged[group]
            assert len(stored) == BATCH * done
            assert [] == problems
    assert min(acknowledged.values()) > 12


async def _contents(folder: Path) -> dict[str, tuple[list[bytes], int, list[str]]]:
    storage = SqliteStorage(folder, IDENTITY)
    await storage.open()
    found = {}
    for group in "abcd":
        last = storage.group(group).last_index
        stored = await storage.entries(group, 1, last) if last else []
        done = int(await storage.get("done", group.encode()) or b"0")
        found[group] = [entry.data for entry in stored], done, await storage.verify()
    await storage.close()
    return found


async def test_a_second_store_is_refused_until_the_first_is_closed(tmp_path: Path) -> None:
    """Two processes with one vote; the message says who has it."""
    first, second = SqliteStorage(tmp_path, IDENTITY), SqliteStorage(tmp_path, IDENTITY)
    await first.open()

    with pytest.raises(StorageError, match=f"is open in process {os.getpid()}"):
        await second.open()

    await first.close()
    await second.open()
    await second.close()


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("os.ftruncate", OSError),
        ("cache.cluster.raft.storage.sqlite.write_at", OSError),
        ("threading.Thread.start", RuntimeError),
    ],
)
async def test_a_failed_open_releases_the_lock(
    tmp_path: Path, call: str, error: type[Exception]
) -> None:
    first, second = SqliteStorage(tmp_path, IDENTITY), SqliteStorage(tmp_path, IDENTITY)
    with patch(call, side_effect=error("exhausted")), pytest.raises(Exception, match="exhausted"):
        await first.open()

    await second.open()
    await second.close()


async def test_a_killed_process_lets_go_of_its_lock(tmp_path: Path) -> None:
    """The system unlocks what a dead process had locked."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    with start(WRITER, tmp_path) as process:
        assert process.stdout is not None
        process.stdout.readline()

        with pytest.raises(StorageError, match=f"is open in process {process.pid}"):
            await storage.open()
        process.kill()

    await storage.open()
    await storage.close()


async def test_commits_that_wait_share_one_transaction(tmp_path: Path) -> None:
    """Group commit: 64 writers do not pay for 64 fsyncs."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()

    await asyncio.gather(*(storage.commit(PutValue("n", b"%d" % i, b"v")) for i in range(64)))

    assert storage.transaction_count < 32
    await storage.close()


def test_every_commit_is_synced(tmp_path: Path) -> None:
    """In WAL mode, only `synchronous = FULL` (2) keeps the last commits through a power loss.

    Source: https://www.sqlite.org/pragma.html#pragma_synchronous
    """
    storage = SqliteStorage(tmp_path, IDENTITY)
    storage._take_lock()
    connection = storage._connect()

    settings = [
        connection.execute(f"PRAGMA {p}").fetchone() for p in ("journal_mode", "synchronous")
    ]
    connection.close()
    storage._close_files()

    assert [("wal",), (2,)] == settings


async def test_a_full_store_stops_and_nothing_of_the_commit_is_there(tmp_path: Path) -> None:
    """SQLITE_FULL, here by a limit of its own; later calls say the same until it is opened again."""
    storage = SqliteStorage(tmp_path, IDENTITY, size_bytes_max=256 * 1024)
    await storage.open()
    await storage.commit(append(1, 3))

    with pytest.raises(StorageFullError, match="free disk space"):
        await storage.commit(
            AppendToLog("g", [StoredLogEntry(4, 1, bytes(1_000_000))]), PutValue("n", b"k", b"v")
        )

    assert StorageState.STOPPED is storage.state
    assert isinstance(storage.failure, StorageFullError)
    with pytest.raises(StorageFullError, match="has stopped"):
        storage.commit(append(4, 4))
    with pytest.raises(StorageFullError, match="has stopped"):
        await storage.get("n", b"k")
    await storage.open()
    assert 3 == storage.group("g").last_index
    assert await storage.get("n", b"k") is None
    await storage.commit(append(4, 4))
    await storage.close()


FILL: Final = """
async def main():
    {before}
    storage = SqliteStorage(folder, identity)
    await storage.open()
    done = 0
    try:
        for number in range(1, 1000):
            await storage.commit(AppendToLog("g", [StoredLogEntry(number, 1, bytes(20_000))]))
            done = number
    except Exception as error:
        names = [type(error).__name__, storage.state.value]
    await storage.close()
    {after}
    storage = SqliteStorage(folder, identity)
    await storage.open()
    last = storage.group("g").last_index
    problems = await storage.verify()
    await storage.close()
    print(json.dumps([*names, last - done, problems, done > 3]))

asyncio.run(main())
"""


@pytest.mark.skipif(
    not (hasattr(os, "geteuid") and os.geteuid() == 0 and shutil.which("unshare")),
    reason="takes root and unshare to mount a small file system",
)
def test_a_full_disk_stops_the_store_and_keeps_what_was_acknowledged(tmp_path: Path) -> None:
    """ENOSPC on a real file system of one megabyte, mounted where only the child sees it."""
    folder = tmp_path / "small"
    folder.mkdir()
    mount = f'mount -t tmpfs -o size=1m tmpfs {folder} && exec "$0" "$@"'
    before = ("unshare", "-m", "sh", "-c", mount)
    mounted = subprocess.run([*before, "true"], capture_output=True, check=False)
    if mounted.returncode:
        pytest.skip(f"mounting is not permitted here: {mounted.stderr.decode()}")
    after = 'os.system(f"mount -o remount,size=4m {folder}")'

    kind, state, more, problems, wrote = run(
        FILL.format(before="pass", after=after), folder, before=before
    )

    assert ("StorageFullError", "stopped", 0, [], True) == (kind, state, more, problems, wrote)


def test_an_error_of_the_device_stops_the_store(tmp_path: Path) -> None:
    """A write that fails otherwise (here EFBIG, by a limit on the size of files) is no full disk."""
    limit = "resource.setrlimit(resource.RLIMIT_FSIZE, ({}, resource.RLIM_INFINITY))"
    program = FILL.format(before=limit.format(200_000), after=limit.format(10**9))

    kind, state, more, problems, wrote = run(program, tmp_path)

    assert ("StorageError", "stopped", 0, [], True) == (kind, state, more, problems, wrote)


async def test_a_record_in_anothers_place_is_found(tmp_path: Path) -> None:
    """A misdirected write: the record is whole, but of another position."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()
    await storage.commit(append(1, 3))
    await storage.close()
    other = records.pack_entry("g", entries(2, 2)[0]).packed
    swap(storage, records.entry_position("g", 3), lambda _: other)

    await storage.open()

    with pytest.raises(CorruptStorageError, match="entry 3 of group 'g' is damaged"):
        await storage.entries("g", 1, 3)
    assert ["entry 3 of group 'g'"] == await storage.verify()
    await storage.close()


@pytest.mark.parametrize("index", [1, 3, 5])
async def test_a_missing_record_is_found(tmp_path: Path, index: int) -> None:
    """First, last or in between: the group's state says what must be there."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()
    await storage.commit(append(1, 5))
    await storage.close()
    connection = sqlite3.connect(tmp_path / "records.sqlite", isolation_level=None)
    position = records.entry_position("g", index)
    connection.execute("DELETE FROM records WHERE position = ?", (position,))
    connection.close()

    await storage.open()

    with pytest.raises(CorruptStorageError, match=f"entry {index} of group 'g' is missing"):
        await storage.entries("g", 1, 5)
    assert [f"entry {index} of group 'g'"] == await storage.verify()
    await storage.close()


@pytest.mark.parametrize("byte", [0, 1], ids=["kind", "group"])
async def test_a_wrong_bit_in_a_position_does_not_damage_the_next_log(
    tmp_path: Path, byte: int
) -> None:
    """The record is out of order, which misleads SQLite's searches for the others."""
    storage, path = SqliteStorage(tmp_path, IDENTITY), tmp_path / "records.sqlite"
    await storage.open()
    await storage.commit(append(1, 9))
    await storage.close()
    data = bytearray(path.read_bytes())
    data[data.index(records.entry_position("g", 6)) + byte] ^= 0x10
    path.write_bytes(data)

    await storage.open()
    with pytest.raises(CorruptStorageError, match="of group 'g' is missing"):
        await storage.entries("g", 1, 9)
    await storage.commit(RemoveGroup("g"), append(1, 12), PutValue("n", b"k", b"v"))
    await storage.close()

    await storage.open()
    assert list(entries(1, 12)) == await storage.entries("g", 1, 12)
    assert b"v" == await storage.get("n", b"k")
    await storage.close()


def _flip(log: Path) -> None:
    data = bytearray(log.read_bytes())
    data[len(data) // 2] ^= 1
    log.write_bytes(data)


def _cut(log: Path) -> None:
    os.truncate(log, log.stat().st_size // 2)


def _flip_last(log: Path) -> None:
    data = bytearray(log.read_bytes())
    data[-1] ^= 1
    log.write_bytes(data)


def _tear(log: Path) -> None:
    """Add the beginning of a transaction, as a loss of power leaves it."""
    log.write_bytes(log.read_bytes() + bytes(3000))


async def _crashed(tmp_path: Path, damage: Callable[[Path], None] | None) -> SqliteStorage:
    """Return the store of a process that died after 40 commits, with its write-ahead log damaged."""
    storage = SqliteStorage(tmp_path / "alive", IDENTITY)
    await storage.open()
    for index in range(1, 41):
        await storage.commit(append(index, index))
    shutil.copytree(storage.directory, tmp_path / "crashed")
    await storage.close()
    if damage is not None:
        damage(tmp_path / "crashed" / "records.sqlite-wal")
    return SqliteStorage(tmp_path / "crashed", IDENTITY)


@pytest.mark.parametrize("damage", [_flip, _cut, _flip_last])
async def test_damage_to_the_write_ahead_log_is_found(
    tmp_path: Path, damage: Callable[[Path], None], caplog: pytest.LogCaptureFixture
) -> None:
    """SQLite takes it for the end of the log, and a vote or an acknowledged entry would be forgotten."""
    storage = await _crashed(tmp_path, damage)

    for _ in range(2):  # It stays damaged until somebody forgets the group.
        await storage.open()
        with pytest.raises(CorruptStorageError, match="state of group 'g' is damaged"):
            storage.group("g")
        await storage.close()
    assert caplog.text.count("storage.transactions_missing") == 1

    await storage.open()
    await storage.commit(RemoveGroup("g"), AppendToLog("g", entries(1, 2)))
    await storage.close()
    await storage.open()
    assert storage.group("g").last_index == 2
    await storage.close()


async def test_damage_is_found_after_a_power_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mark keeps only its synced content, and only if its folder was synced with its name."""
    mark, synced, sync = tmp_path / "alive" / "mark", {}, os.fsync

    def record(descriptor: int) -> None:
        sync(descriptor)
        for path in mark, mark.parent:
            if mark.exists() and os.path.samestat(os.fstat(descriptor), path.stat()):
                synced[path] = mark.read_bytes()

    for name in "fsync", "fdatasync":
        monkeypatch.setattr(os, name, record, raising=False)
    storage = await _crashed(tmp_path, _flip)
    (storage.directory / "mark").write_bytes(synced.get(mark, b""))

    await storage.open()

    with pytest.raises(CorruptStorageError, match="state of group 'g' is damaged"):
        storage.group("g")
    assert mark.parent in synced
    await storage.close()


@pytest.mark.parametrize("mark", [records.pack_count(39).packed, b"damaged"], ids=["behind", "bad"])
async def test_a_commit_that_was_found_after_a_crash_is_not_lost_unnoticed(
    tmp_path: Path, mark: bytes
) -> None:
    """The process died before it wrote the mark. Its successor acknowledges the entry without a write."""
    storage = await _crashed(tmp_path, None)
    (storage.directory / "mark").write_bytes(mark)
    log = tmp_path / "again" / "records.sqlite-wal"
    end = (storage.directory / log.name).stat().st_size
    await storage.open()
    assert 40 == storage.group("g").last_index
    shutil.copytree(storage.directory, log.parent)
    await storage.close()
    os.truncate(log, end - 1)
    storage = SqliteStorage(log.parent, IDENTITY)

    await storage.open()

    try:
        with pytest.raises(CorruptStorageError, match="state of group 'g' is damaged"):
            storage.group("g")
    finally:
        await storage.close()


async def test_a_mark_that_was_found_after_a_crash_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may have died between writing the mark and syncing it."""
    storage = await _crashed(tmp_path, None)
    synced: list[os.stat_result] = []
    for name in "fsync", "fdatasync":
        monkeypatch.setattr(os, name, lambda one: synced.append(os.fstat(one)), raising=False)

    await storage.open()
    await storage.close()

    assert any(os.path.samestat((storage.directory / "mark").stat(), one) for one in synced)


@pytest.mark.parametrize("path", ["new", "new/folders/too"])
async def test_the_name_of_a_new_folder_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """Otherwise a power cut could take the folder, with everything that was synced in it."""
    parent = await asyncio.to_thread(tmp_path.stat)
    synced: list[os.stat_result] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor)))
    storage = SqliteStorage(tmp_path / path, IDENTITY)

    await storage.open()

    assert any(os.path.samestat(parent, one) for one in synced)
    await storage.close()


@pytest.mark.parametrize(
    ("code", "kind"), [(errno.EIO, StorageError), (errno.ENOSPC, StorageFullError)]
)
async def test_a_commit_whose_mark_cannot_be_written_is_not_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, kind: type[StorageError]
) -> None:
    """Without the mark, damage to that commit would pass for a torn tail."""

    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()
    monkeypatch.setattr("cache.cluster.raft.storage.sqlite.write_at", fail)

    try:
        with pytest.raises(kind):
            await storage.commit(append(1, 1))
        assert StorageState.STOPPED is storage.state
    finally:
        await storage.close()


async def test_a_store_that_lost_every_log_does_not_open_as_a_new_one(tmp_path: Path) -> None:
    storage = await _crashed(tmp_path, Path.unlink)

    for _ in range(2):
        with pytest.raises(CorruptStorageError, match=r"removed every log.*empty data_dir"):
            await storage.open()


@pytest.mark.parametrize("damage", [None, _tear])
async def test_a_crash_alone_is_no_damage(
    tmp_path: Path, damage: Callable[[Path], None] | None
) -> None:
    """An unacknowledged write may be torn."""
    storage = await _crashed(tmp_path, damage)

    await storage.open()

    assert storage.group("g").last_index == 40
    await storage.close()


@pytest.mark.parametrize("offset", [62, 70], ids=["format", "application"])
async def test_a_wrong_bit_in_the_header_is_named_as_a_cause(tmp_path: Path, offset: int) -> None:
    """The header has no checksum. Source: https://www.sqlite.org/fileformat.html, section 1.3"""
    storage, path = SqliteStorage(tmp_path, IDENTITY), tmp_path / "records.sqlite"
    await storage.open()
    await storage.close()
    data = bytearray(path.read_bytes())
    data[offset] ^= 2
    path.write_bytes(data)

    with pytest.raises(StorageMismatchError, match="unless its header is damaged"):
        await storage.open()


async def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    """An older version of the library does not guess."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()
    await storage.close()
    connection = sqlite3.connect(tmp_path / "records.sqlite")
    connection.execute("PRAGMA user_version = 2")
    connection.close()

    with pytest.raises(StorageMismatchError, match=r"has format 2; .* reads up to 1: update it"):
        await storage.open()


async def test_what_is_no_store_is_refused(tmp_path: Path) -> None:
    """Another application's database, and a file that is none."""
    database = tmp_path / "records.sqlite"
    connection = sqlite3.connect(database)
    connection.execute("CREATE TABLE theirs (x)")
    connection.close()
    with pytest.raises(StorageMismatchError, match="another application's database"):
        await SqliteStorage(tmp_path, IDENTITY).open()

    database.write_bytes(b"not a database at all" * 100)
    with pytest.raises(CorruptStorageError, match="not a database"):
        await SqliteStorage(tmp_path, IDENTITY).open()


async def test_a_refused_store_holds_no_lock(tmp_path: Path) -> None:
    """A second `open` gets the same error instead of a lock conflict."""
    (tmp_path / "records.sqlite").write_bytes(b"not a database at all" * 100)
    storage = SqliteStorage(tmp_path, IDENTITY)

    for _ in range(2):
        with pytest.raises(CorruptStorageError):
            await storage.open()

    assert StorageState.NEW is storage.state


FORK: Final = """
async def main():
    storage = SqliteStorage(folder, identity)
    await storage.open()
    await storage.commit(PutValue("n", b"k", b"1"))
    reading, writing = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            storage.commit(PutValue("n", b"k", b"2"))
        except Exception as error:
            os.write(writing, type(error).__name__.encode())
        storage = None
        gc.collect()
        os._exit(0)   # An ordinary end would close asyncio's loop, which is the parent's as well.
    os.close(writing)
    said = os.read(reading, 100).decode()
    code = os.waitpid(pid, 0)[1]
    await storage.commit(PutValue("n", b"l", b"3"))
    values = [(await storage.get("n", key)).decode() for key in (b"k", b"l")]
    other = SqliteStorage(folder, identity)
    try:
        await other.open()
    except Exception as error:
        refused = type(error).__name__
    problems = await storage.verify()
    await storage.close()
    print(json.dumps([said, code, values, refused, problems]))

asyncio.run(main())
"""


def test_a_forked_child_is_refused_and_does_not_disturb_its_parent(tmp_path: Path) -> None:
    """Neither the lock nor the connection of the parent ends with the child."""
    expected = ["ForkedProcessError", 0, ["1", "3"], "StorageError", []]

    assert expected == run(FORK, tmp_path)


async def test_other_users_cannot_read_the_records(tmp_path: Path) -> None:
    """Not in the database, and not in its write-ahead log."""
    storage = SqliteStorage(tmp_path, IDENTITY)
    await storage.open()
    modes = [(tmp_path / f"records.sqlite{end}").stat().st_mode & 0o777 for end in ("", "-wal")]
    await storage.close()

    assert [0o600, 0o600] == modes


@pytest.mark.parametrize(
    ("old", "new"), [(b"CREATE TABLE", b"CREATE T\xc1BLE"), (b"sealed", b"sealee")]
)
async def test_a_damaged_schema_is_reported(tmp_path: Path, old: bytes, new: bytes) -> None:
    storage, path = SqliteStorage(tmp_path, IDENTITY), tmp_path / "records.sqlite"
    await storage.open()
    await storage.close()
    path.write_bytes(path.read_bytes().replace(old, new))

    with pytest.raises(CorruptStorageError, match="empty data_dir"):
        await storage.open()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a file of another user")
async def test_a_database_that_another_user_planted_is_refused(tmp_path: Path) -> None:
    await asyncio.to_thread(tmp_path.chmod, 0o777)
    folder = tmp_path / "app" / "node"
    folder.mkdir(parents=True)
    os.chown(folder.parent, 65534, 65534)

    with pytest.raises(StorageMismatchError, match="belongs to user 65534"):
        await SqliteStorage(folder, IDENTITY).open()
