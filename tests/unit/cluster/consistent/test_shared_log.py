"""Records of a host's shared log that are torn, damaged or truncated by a power loss."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.consistent.frames import (
    FRAME_BYTES_MAX,
    HEAD_BYTES,
    MARK_BYTES,
    Frames,
    frame,
)
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.session_files import SessionFiles
from cache.cluster.consistent.shared_log import SharedLog, file_system
from cache.cluster.consistent.shared_state import Batch, DamagedError, Operation, SharedState
from cache.cluster.consistent.state.commands import CounterAdd, encode
from cache.cluster.raft.messages import Kind

MARK = b"\x01mark..\x02"
RECORDS = [b"one", b"", b"three" * 40, b"4"]


def cut(data: bytes, sizes: list[int]) -> list[bytes | None]:
    """Return what is found in `data` when it is read in pieces of these sizes."""
    frames, found = Frames(MARK), list[bytes | None]()
    for size in [*sizes, len(data)]:
        found += frames.cut(data[:size])
        data = data[size:]
    return found


@given(st.lists(st.integers(0, 60)))
def test_records_are_found_however_the_file_is_read(sizes: list[int]) -> None:
    assert cut(b"".join(frame(MARK, one) for one in RECORDS), sizes) == RECORDS


@given(st.integers(0, 2**32), st.lists(st.integers(0, 60)))
def test_torn_records_are_skipped(seed: int, sizes: list[int]) -> None:
    """Wherever their writers were killed, and they are no damage."""
    rng, data = Random(seed), b""
    for record in RECORDS:
        torn = frame(MARK, rng.randbytes(rng.randrange(80)) + b"!")
        data += torn[: rng.randrange(len(torn))] + frame(MARK, record)
    assert cut(data, sizes) == RECORDS


@pytest.mark.parametrize("missing", range(1, len(MARK)))
def test_a_torn_record_that_the_next_mark_completes_hides_no_other(missing: int) -> None:
    torn = b"torn" + MARK[:missing]
    data = frame(MARK, torn)[:-missing] + frame(MARK, b"next")

    for size in range(len(data)):
        assert [torn, b"next"] == cut(data, [size])


@given(st.integers(0, 2**32))
def test_a_changed_byte_loses_one_record_and_is_noticed_unless_it_looks_torn(seed: int) -> None:
    """A changed mark or length looks like a torn record; `SharedState` counts what is missing."""
    rng, frames = Random(seed), [bytearray(frame(MARK, one)) for one in RECORDS]
    victim = rng.randrange(3)
    at = rng.randrange(len(frames[victim]))
    frames[victim][at] ^= 1 << rng.randrange(8)
    found = cut(b"".join(frames), [])
    if None not in found:
        assert at < HEAD_BYTES - 4
        found.insert(victim, None)
    assert found == [one if number != victim else None for number, one in enumerate(RECORDS)]


def test_a_length_beyond_the_limit_is_not_waited_for() -> None:
    data = frame(MARK, b"x").replace(b"\0\0\0\1", (FRAME_BYTES_MAX + 1).to_bytes(4, "big"), 1)
    assert cut(data + b"?" * 100, []) == []
    assert cut(data + frame(MARK, b"next"), []) == [b"next"]


# -- what is missing -------------------------------------------------------------------------------


def add(number: int, *, seen: int, flushed: int = 0) -> Batch:
    """Return a batch that counts one up, by a writer that had applied `seen` entries."""
    operation = Operation(Kind.COMMAND, encode(CounterAdd(b"n", 1)))
    return Batch(1, number, float(number), seen, flushed, (operation,))


def test_missing_entries_are_damage_while_the_machine_runs() -> None:
    state = SharedState(ConsistentMachine())
    state.apply(add(1, seen=0), may_be_cut=False)
    state.apply(add(2, seen=0), may_be_cut=False)  # It was written beside the first one.
    with pytest.raises(DamagedError, match="after 2"):
        state.apply(add(4, seen=3), may_be_cut=False)


def test_a_power_cut_takes_the_end_and_nothing_behind_a_gap_counts() -> None:
    """So what is left is a state that there was."""
    state = SharedState(ConsistentMachine())
    assert [1, 0, 0] == [
        len(state.apply(add(number, seen=seen), may_be_cut=True))
        for number, seen in ((1, 0), (3, 2), (4, 3))
    ]
    assert state.index == 1


def test_what_was_on_the_disk_cannot_be_missing_after_a_power_cut() -> None:
    state = SharedState(ConsistentMachine())
    state.apply(add(1, seen=0), may_be_cut=True)
    state.apply(add(3, seen=2, flushed=1), may_be_cut=True)
    with pytest.raises(DamagedError, match="after 1"):
        state.apply(add(9, seen=8, flushed=2), may_be_cut=True)


def test_nothing_counts_behind_a_record_that_cannot_be_read() -> None:
    """Also if its writer had not seen that one: its answer may have come from it."""
    state = SharedState(ConsistentMachine())
    with pytest.raises(DamagedError, match="after entry 0"):
        state.miss(may_be_cut=False)
    state.miss(may_be_cut=True)
    assert state.apply(add(1, seen=0), may_be_cut=True) == []


# -- files -----------------------------------------------------------------------------------------


def test_the_first_to_make_a_file_wins(tmp_path: Path) -> None:
    one, other = SharedLog(tmp_path, "g", "boot"), SharedLog(tmp_path, "g", "boot")
    one.make(1, b"head", b"state")
    other.make(1, b"another head", b"")
    beginning = other.open(1)
    assert beginning is not None
    assert (beginning.head, other.state(beginning)) == (b"head", b"state")
    assert [path.name for path in tmp_path.iterdir()] == ["g.1"]


def test_a_flush_removes_older_files_and_unfinished_ones(tmp_path: Path) -> None:
    log = SharedLog(tmp_path, "g", "boot")
    for number in (1, 2, 3):
        log.make(number, b"", b"")
    (tmp_path / "g.123456.new").touch()
    assert log.open(2) is not None
    log.flushing()()
    assert [path.name for path in sorted(tmp_path.iterdir())] == ["g.2", "g.3"]


def test_a_changed_state_is_not_returned(tmp_path: Path) -> None:
    log = SharedLog(tmp_path, "g", "boot")
    log.make(1, b"head", b"state")
    (tmp_path / "g.1").write_bytes((tmp_path / "g.1").read_bytes().replace(b"state", b"stale"))
    beginning = log.open(1)
    assert beginning is not None
    assert log.state(beginning) is None


def test_a_file_with_a_changed_head_is_not_opened(tmp_path: Path) -> None:
    """Later records are no head."""
    log = SharedLog(tmp_path, "g", "boot")
    log.make(1, b"head", b"state")
    assert log.open(1) is not None
    log.append(b"record")
    data = (tmp_path / "g.1").read_bytes()
    for at in range(MARK_BYTES + HEAD_BYTES + len(b"sizehead")):
        changed = bytearray(data)
        changed[at] ^= 1
        (tmp_path / "g.1").write_bytes(changed)
        assert SharedLog(tmp_path, "g", "boot").open(1) is None


def test_the_file_system_of_a_folder_is_found() -> None:
    device = os.makedev(0, 52)
    mounts = (
        "36 35 98:0 / /mnt rw,noatime master:1 - ext3 /dev/root rw\n"
        "77 35 0:52 / /srv rw shared:9 - nfs4 server:/srv rw\n"
    )
    assert (file_system(mounts, device), file_system(mounts, 1)) == ("nfs4", "")


def test_a_session_is_dead_when_the_system_closed_its_file(tmp_path: Path) -> None:
    one, other = SessionFiles(tmp_path, "g"), SessionFiles(tmp_path, "g")
    one.begin(7)
    assert other.dead() == []
    one.end()
    assert other.dead() == [7]
    other.remove(7)
    assert list(tmp_path.iterdir()) == []


def test_sessions_of_a_group_whose_name_begins_alike_are_left_alone(tmp_path: Path) -> None:
    """Files of "main-3" stay when an application goes from four groups to one."""
    SessionFiles(tmp_path, "main-3").begin(17)

    assert SessionFiles(tmp_path, "main").dead() == []


def test_a_log_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anybody can recreate a folder that a cleaner removed from the temporary directory."""
    log = SharedLog(tmp_path, "g", "boot")
    log.make(1, b"head", b"state")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    with pytest.raises(PermissionError, match="another user"):
        log.open(1)


def test_a_record_that_was_written_in_part_raises(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that fills up takes some bytes without an error. Readers skip them, so the call has failed."""
    log = SharedLog(tmp_path, "main", "boot")
    log.make(1, b"head", b"state")
    assert log.open(1) is not None
    write = os.write

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda file, data: write(file, data[:-1]))
        with pytest.raises(OSError, match="No space"):
            log.append(b"record")
    log.close()
