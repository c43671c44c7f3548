"""The kernel's part of shared reads: passing the memory, its seals, and the mark of a dead owner."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cache.clock import SystemClock
from cache.cluster.shared_reads.base import Segment
from cache.cluster.shared_reads.cells import SIZE_MIN, WORD, Memory
from cache.cluster.system import _shared_memory

if sys.platform != "linux":
    pytest.skip("needs Linux", allow_module_level=True)

from cache.cluster.shared_reads.linux import LinuxMemory

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

SYSTEM = LinuxMemory("boot")


@pytest.fixture
def segment() -> Iterator[Segment]:
    with closing(SYSTEM.create(SIZE_MIN)) as made:
        yield made


def received(segment: Segment, system: LinuxMemory = SYSTEM) -> Memory:
    token = os.urandom(16)
    with closing(system.inbox(token)) as inbox:
        segment.send(token)
        return inbox.receive()[0]


def test_a_reader_sees_the_writes_and_cannot_write(segment: Segment) -> None:
    memory = received(segment)

    segment.memory[200] = 7

    assert 7 == memory[200]
    with pytest.raises(TypeError, match="readonly"):
        memory[200] = 8


def test_all_pages_exist_and_nobody_can_take_them_away(segment: Segment) -> None:
    """Either would raise SIGBUS in a process that has mapped the file."""
    file: int = segment._file  # type: ignore[attr-defined]  # Only the real one has a file.

    assert (SIZE_MIN, 0) == (os.fstat(file).st_blocks * 512, os.fstat(file).st_nlink)
    with pytest.raises(PermissionError):
        os.ftruncate(file, 0)


def test_a_python_without_memfd_create_shares_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """conda-forge builds Python against a C library that is older than the function and the seals."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.delattr("fcntl.F_ADD_SEALS", raising=False)
    system = _shared_memory()
    assert system is not None

    with closing(system.create(SIZE_MIN)) as segment:
        assert SIZE_MIN == len(segment.memory)


def test_a_closed_segment_is_marked_and_unmapped() -> None:
    def mapped() -> int:
        return Path("/proc/self/maps").read_text().count("memfd:cachegrid")

    before, segment = mapped(), SYSTEM.create(SIZE_MIN)
    memory = received(segment)
    held = memory[:WORD]

    segment.close()

    assert held != memory[:WORD]
    del segment, memory
    assert mapped() <= before


def test_a_process_with_another_clock_gets_no_memory(segment: Segment) -> None:
    with pytest.raises(OSError, match="another clock"):
        received(segment, LinuxMemory("boot/5"))


def test_a_clock_beyond_the_range_of_a_lease_turns_sharing_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Under `faketime`, the monotonic clock counts from 1970."""
    assert _shared_memory() is not None

    monkeypatch.setattr(SystemClock, "monotonic", lambda: 1.8e9)

    assert _shared_memory() is None


def test_both_ends_reject_another_user(segment: Segment, monkeypatch: pytest.MonkeyPatch) -> None:
    token = os.urandom(16)
    with closing(SYSTEM.inbox(token)) as inbox:
        segment.send(token)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

        with pytest.raises(PermissionError, match="sender"):
            inbox.receive()
        with pytest.raises(PermissionError, match="inbox"):
            segment.send(token)


def test_the_end_of_the_owners_thread_marks_the_mutex() -> None:
    made: list[tuple[Segment, bytes]] = []

    def own() -> None:
        segment = SYSTEM.create(SIZE_MIN)
        made.append((segment, bytes(segment.memory[:WORD])))

    thread = threading.Thread(target=own)
    thread.start()
    thread.join()
    while Path(f"/proc/self/task/{thread.native_id}").exists():  # `join` returns earlier.
        os.sched_yield()

    segment, held = made[0]
    assert held != segment.memory[:WORD]
    segment.close()


def test_a_forked_child_leaves_the_mutex_held(segment: Segment) -> None:
    held = segment.memory[:WORD]

    if not (child := os.fork()):
        segment.close()
        os._exit(0)
    os.waitpid(child, 0)

    assert held == segment.memory[:WORD]


def test_a_killed_owner_is_marked_before_its_connections_break() -> None:
    token, (ours, theirs) = os.urandom(16), socket.socketpair()
    with ours, closing(SYSTEM.inbox(token)) as inbox:
        with theirs:
            if not (child := os.fork()):
                try:
                    ours.close()
                    SYSTEM.create(SIZE_MIN).send(token)
                    theirs.send(b"x")
                    theirs.recv(1)
                finally:
                    os._exit(0)
        assert b"x" == ours.recv(1)
        memory, _ = inbox.receive()
        held = memory[:WORD]

        os.kill(child, signal.SIGKILL)

        assert b"" == ours.recv(1)
        assert held != memory[:WORD]
    os.waitpid(child, 0)
