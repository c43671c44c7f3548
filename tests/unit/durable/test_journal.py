"""The journal: fences, rotation, compaction, torn writes, power cuts and damage."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from cache.durable.grants import Grant
from cache.durable.host import files, journal
from cache.durable.host.files import LogFile
from cache.durable.host.journal import Journal, compact, load, salvage
from cache.errors import CorruptStorageError, StorageFailedError

Open = Callable[[str], Journal]


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Open]:
    monkeypatch.setattr(files, "sync_data", int)
    monkeypatch.setattr(os, "fsync", int)
    monkeypatch.setattr(journal, "LOG_BYTES", 400)
    made: list[Journal] = []

    def open_one(name: str) -> Journal:
        made.append(Journal(tmp_path, name))
        return made[-1]

    yield open_one
    for one in made:
        one.close()


def claim(one: Journal, seen: int, token: int, shard: int = 0) -> None:
    one.commit([(shard, seen, Grant(token, one._writer))], [])


def put(
    one: Journal, token: int, key: bytes, shard: int = 0, value: bytes | None = b"v"
) -> list[int]:
    return one.commit([], [(shard, token, msgspec.Raw(msgspec.msgpack.encode({key: value})))])


def keys(folder: Path, shard: int = 0) -> list[bytes]:
    return sorted(load(folder, [shard])[1][shard])


def rotate(one: Journal, token: int = 1, shard: int = 0) -> int:
    put(one, token, b"filler", shard, bytes(400))
    put(one, token, b"filler", shard, None)
    ended = one.maintain()
    assert ended is not None
    return ended


def test_the_first_claim_wins_and_seals_the_shard(opened: Open, tmp_path: Path) -> None:
    a, b, c = map(opened, "abc")
    claim(a, 0, 1)
    put(a, 1, b"before")

    claim(b, 1, 2)
    claim(c, 1, 3)

    assert ([0], []) == (put(a, 1, b"late"), put(b, 2, b"after"))
    assert {0: Grant(2, "b")} == a.grants() == c.grants()
    assert [b"after", b"before"] == keys(tmp_path)


def test_one_outdated_token_voids_the_whole_entry(opened: Open, tmp_path: Path) -> None:
    a, changes = opened("a"), msgspec.Raw(msgspec.msgpack.encode({b"k": b"v"}))
    claim(a, 0, 1, shard=0)
    claim(a, 0, 2, shard=1)

    assert [1] == a.commit([], [(0, 1, changes), (1, 1, changes)])
    assert [] == keys(tmp_path)


@pytest.mark.parametrize("compactions", range(4))
def test_a_writer_that_slept_through_rotations_continues(
    opened: Open, tmp_path: Path, compactions: int
) -> None:
    a, b = opened("a"), opened("b")
    claim(a, 0, 1)
    claim(b, 0, 1, shard=1)
    claim(b, 0, 1, shard=2)
    for number in range(3):
        claim(a, 1, 2, shard=2)
        put(a, 1, b"%d" % number)
        ended = rotate(a)
        if number < compactions:
            compact(tmp_path, ended)

    assert ([], [2]) == (put(b, 1, b"b", shard=1), put(b, 1, b"b", shard=2))
    assert [[b"0", b"1", b"2"], [b"b"], []] == [keys(tmp_path, shard) for shard in range(3)]


def test_compaction_leaves_two_bases(opened: Open, tmp_path: Path) -> None:
    a = opened("a")
    claim(a, 0, 1)
    for _ in range(4):
        compact(tmp_path, rotate(a))

    assert ["3.base", "4.base"] == sorted(path.name for path in tmp_path.iterdir())


def test_only_the_user_can_read_logs_and_bases(opened: Open, tmp_path: Path) -> None:
    a = opened("a")
    claim(a, 0, 1)
    compact(tmp_path, rotate(a))
    put(a, 1, b"k")

    modes = {(path.suffix, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()}
    assert {(".base", 0o600), (".log", 0o600)} == modes


def test_a_failed_compaction_removes_nothing(opened: Open, tmp_path: Path) -> None:
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"k")
    ended = rotate(a)

    full = OSError(errno.ENOSPC, "full")
    with (
        mock.patch.object(files, "sync_data", side_effect=full),
        pytest.raises(OSError, match="full"),
    ):
        compact(tmp_path, ended)

    assert (["1.log"], [b"k"]) == ([path.name for path in tmp_path.iterdir()], keys(tmp_path))


def test_a_write_that_is_torn_at_any_byte_never_counts(opened: Open, tmp_path: Path) -> None:
    a, log = opened("a"), tmp_path / "1.log"
    claim(a, 0, 1)
    start = log.stat().st_size
    put(a, 1, b"torn")
    whole = log.read_bytes()

    for end in range(start, len(whole)):
        log.write_bytes(whole[:end])
        b = opened("b")
        claim(b, 1, 2)
        assert ([], [b"later"]) == (put(b, 2, b"later"), keys(tmp_path))
        b.close()


def test_a_power_cut_at_any_moment_keeps_the_acknowledged_writes(
    opened: Open, tmp_path: Path
) -> None:
    """The cut keeps only the bytes of each file that were flushed."""
    flushed: dict[int, int] = {}
    a, b = opened("a"), opened("b")

    def flush(file: int) -> None:
        flushed[os.fstat(file).st_ino] = os.fstat(file).st_size

    with mock.patch.object(files, "sync_data", flush):
        claim(a, 0, 1)
        for number in range(10, 40):
            put(a if number % 3 else b, 1, b"%d" % number)
            if (ended := a.maintain()) is not None and number > 25:
                compact(tmp_path, ended)
            cut = tmp_path / "cut"
            cut.mkdir()
            for path in tmp_path.glob("*.*"):
                (cut / path.name).write_bytes(path.read_bytes()[: flushed[path.stat().st_ino]])
            assert [b"%d" % one for one in range(10, number + 1)] == keys(cut)
            shutil.rmtree(cut)


@pytest.mark.parametrize("name", ["1.base", "2.log"])
def test_any_wrong_byte_is_reported_or_harmless(opened: Open, tmp_path: Path, name: str) -> None:
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"old")
    compact(tmp_path, rotate(a))
    put(a, 1, b"new")
    a.maintain()
    path, refused = tmp_path / name, 0
    whole = path.read_bytes()

    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :])
        try:
            assert [b"new", b"old"] == keys(tmp_path)
        except CorruptStorageError:
            refused += 1

    assert refused > len(whole) / 2


@pytest.mark.parametrize("name", ["1.base", "2.log"])
def test_a_missing_file_is_reported(opened: Open, tmp_path: Path, name: str) -> None:
    a = opened("a")
    claim(a, 0, 1)
    compact(tmp_path, rotate(a))
    rotate(a)
    put(a, 1, b"k")

    (tmp_path / name).unlink()

    for read in (opened("b").grants, lambda: keys(tmp_path)):
        with pytest.raises(CorruptStorageError, match="it is missing"):
            read()


def test_a_truncated_log_is_not_continued_if_another_follows(opened: Open, tmp_path: Path) -> None:
    a, log = opened("a"), tmp_path / "1.log"
    claim(a, 0, 1)
    size = log.stat().st_size
    rotate(a)
    put(a, 1, b"k")

    os.truncate(log, size)

    with pytest.raises(CorruptStorageError, match="its end is missing"):
        opened("b").maintain()
    assert size == log.stat().st_size


def test_a_log_that_takes_several_reads_is_loaded_and_compacted_whole(
    opened: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux reads under 2 GiB in one call, and a log grows as large as the base."""
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda file, size, at: pread(file, min(size, 100), at))
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"k", value=bytes(300))
    assert [b"k"] == keys(tmp_path)

    compact(tmp_path, rotate(a))

    assert [b"k"] == keys(tmp_path)


def test_a_log_without_its_end_is_not_compacted(opened: Open, tmp_path: Path) -> None:
    a, log = opened("a"), tmp_path / "1.log"
    claim(a, 0, 1)
    size = log.stat().st_size
    ended = rotate(a)

    os.truncate(log, size)

    with pytest.raises(CorruptStorageError, match="its end is missing"):
        compact(tmp_path, ended)


def test_damage_is_reported_if_another_writer_has_ended_the_log(
    opened: Open, tmp_path: Path
) -> None:
    """The writer itself can no longer append a receipt."""
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"k", value=bytes(400))
    assert 1 == opened("b").maintain()

    flip(tmp_path / "1.log", 300)

    with pytest.raises(CorruptStorageError, match="a flushed entry cannot be read"):
        keys(tmp_path)


def test_a_write_to_a_removed_log_is_not_acknowledged(opened: Open, tmp_path: Path) -> None:
    a = opened("a")
    claim(a, 0, 1)

    (tmp_path / "1.log").unlink()

    with pytest.raises(CorruptStorageError, match="removed while in use"):
        put(a, 1, b"k")


def test_a_failed_flush_stops_the_writer_for_good(opened: Open) -> None:
    a = opened("a")
    claim(a, 0, 1)

    with (
        mock.patch.object(LogFile, "flush", side_effect=OSError(errno.EIO, "I/O error")),
        pytest.raises(StorageFailedError),
    ):
        put(a, 1, b"k")

    with pytest.raises(StorageFailedError, match="cannot be flushed"):
        put(a, 1, b"k")


def test_salvage_skips_only_the_damaged_entry_even_if_that_is_a_claim(
    opened: Open, tmp_path: Path
) -> None:
    a, log = opened("a"), tmp_path / "1.log"
    claim(a, 0, 1)
    put(a, 1, b"first")
    claim(a, 1, 77)
    put(a, 77, b"second")
    log.write_bytes(log.read_bytes().replace(b"\x92\x4d\xa1a", b"\x92\x4e\xa1a"))

    assert [f"{log}: a flushed entry cannot be read"] == salvage(tmp_path)

    b = opened("b")
    claim(b, 1, 100)
    assert ([], [b"first", b"second", b"third"]) == (put(b, 100, b"third"), keys(tmp_path))
    assert (tmp_path / "before-salvage-2" / "1.log").exists()


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 0x10
    path.write_bytes(data)


@pytest.mark.parametrize("at", [0, -1, -12], ids=["section", "trailer", "index"])
def test_salvage_takes_from_the_previous_base_what_the_latest_has_lost(
    opened: Open, tmp_path: Path, at: int
) -> None:
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"old")
    compact(tmp_path, rotate(a))
    compact(tmp_path, rotate(a))
    put(a, 1, b"recent")
    flip(tmp_path / "2.base", at)

    assert 1 == len(salvage(tmp_path))

    assert [b"old", b"recent"] == keys(tmp_path)


@pytest.mark.parametrize("at", [0, 8, 16], ids=["mark", "repeated mark", "format"])
def test_salvage_keeps_a_log_with_a_wrong_byte_in_its_beginning(
    opened: Open, tmp_path: Path, at: int
) -> None:
    a = opened("a")
    claim(a, 0, 1)
    put(a, 1, b"k")
    flip(tmp_path / "1.log", at)

    assert 1 == len(salvage(tmp_path))

    assert [b"k"] == keys(tmp_path)


def test_an_ended_log_is_flushed_before_the_next_is_created(opened: Open, tmp_path: Path) -> None:
    a = opened("a")
    claim(a, 0, 1)
    with mock.patch.object(LogFile, "flush"):  # As if the writer of the end died before its flush.
        rotate(a)
    flushed: list[int] = []

    with mock.patch.object(files, "sync_data", lambda file: flushed.append(os.fstat(file).st_ino)):
        opened("b").grants()

    assert [(tmp_path / name).stat().st_ino for name in ("1.log", "2.log")] == flushed


def test_the_name_of_a_base_is_flushed_before_its_log_is_removed(
    opened: Open, tmp_path: Path
) -> None:
    a = opened("a")
    claim(a, 0, 1)
    ended = rotate(a)
    flushed: list[set[str]] = []

    def flush(folder: Path) -> None:
        flushed.append({path.name for path in folder.iterdir()})

    with mock.patch.object(files, "sync_folder", flush):
        compact(tmp_path, ended)

    assert {"1.base", "1.log"} in flushed
