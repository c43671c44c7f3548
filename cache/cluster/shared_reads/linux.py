"""Shared memory on Linux: a file without a name, passed over a Unix socket, with a robust mutex in it.

* The file is a `memfd`, so nothing is left after `kill -9`, and the size of /dev/shm does not matter. All its
  pages are allocated at once and its size is sealed, so no access raises SIGBUS.
* The descriptor travels over an abstract socket. Both ends check that the other runs as the same user.
* The owner's thread holds a robust mutex. When that thread ends, even by SIGKILL, the kernel marks the mutex
  (`exit_mm`) before it closes the process's sockets (`exit_files`), which lets other members take over.

Source: memfd_create(2), unix(7), set_robust_list(2).
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import mmap
import os
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from cache.clock import SystemClock
from cache.cluster.shared_reads.cells import HELD, WORD

PROCESS_SHARED: Final = 1
ROBUST: Final = 1
"""`PTHREAD_PROCESS_SHARED` and `PTHREAD_MUTEX_ROBUST`, in glibc and in musl."""

FILE_FLAGS: Final = 0x1 | 0x2
ADD_SEALS: Final = 1033
FIXED_SIZE: Final = 0x2 | 0x4
"""`MFD_CLOEXEC | MFD_ALLOW_SEALING`, `F_ADD_SEALS` and `F_SEAL_SHRINK | F_SEAL_GROW`, on every processor.

A Python that was built for an old C library, such as conda-forge's, lacks these and `os.memfd_create`.
"""

CREDENTIALS: Final = struct.Struct("iII")
"""`struct ucred`: process, user and group."""

GREETING_BYTES_MAX: Final = 512


class LinuxMemory:
    """Implements `SharedMemory`.

    Args:
        clock_origin: see `Environment.clock_origin`. Only processes with the same one share memory.
    """

    def __init__(self, clock_origin: str) -> None:
        self._origin = clock_origin.encode()

    def create(self, size_bytes: int) -> _Segment:
        """Return a new segment, whose mutex the calling thread holds."""
        return _Segment(size_bytes, self._origin)

    def inbox(self, token: bytes) -> _Inbox:
        """Return an inbox under a secret, random token."""
        return _Inbox(token, self._origin)


class _Segment:
    def __init__(self, size_bytes: int, origin: bytes) -> None:
        self._origin = origin
        self._process = os.getpid()
        self._libc = ctypes.CDLL(None, use_errno=True)
        with ExitStack() as undo:
            self._file = self._create_file()
            undo.callback(os.close, self._file)
            os.fchmod(self._file, 0o600)
            os.posix_fallocate(self._file, 0, size_bytes)
            fcntl.fcntl(self._file, ADD_SEALS, FIXED_SIZE)
            self.memory = mmap.mmap(self._file, size_bytes)
            self._mutex = (ctypes.c_int32 * (HELD * WORD // 4)).from_buffer(self.memory)
            self._lock()
            undo.pop_all()
        # The C library links the held mutexes of a thread. If the collector unmapped this one, the thread's
        # next robust mutex would crash the process.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.memory))

    def _create_file(self) -> int:
        if not hasattr(self._libc, "memfd_create"):
            raise OSError("the C library has no memfd_create")
        file: int = self._libc.memfd_create(b"cachegrid", FILE_FLAGS)
        if file < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return file

    def _lock(self) -> None:
        libc, settings = self._libc, (ctypes.c_int64 * 2)()
        if not hasattr(libc, "pthread_mutexattr_setrobust") or (
            libc.pthread_mutexattr_init(settings)
            or libc.pthread_mutexattr_setpshared(settings, PROCESS_SHARED)
            or libc.pthread_mutexattr_setrobust(settings, ROBUST)
            or libc.pthread_mutex_init(self._mutex, settings)
            or libc.pthread_mutex_lock(self._mutex)
        ):
            raise OSError("the system has no robust mutexes")
        if threading.get_native_id() not in self._mutex[:2]:  # The kernel marks this field.
            libc.pthread_mutex_unlock(self._mutex)
            raise OSError("the C library has an unknown layout of mutexes")

    def send(self, token: bytes) -> None:
        with _unix_socket() as stream:
            stream.connect(_address(token))
            if not _is_same_user(stream):
                raise PermissionError("the inbox belongs to another user")
            socket.send_fds(stream, [token + self._origin], [self._file])

    def close(self) -> None:
        os.close(self._file)
        # Another thread cannot unlock the mutex. The memory then stays mapped until the process ends.
        if os.getpid() != self._process or not self._libc.pthread_mutex_unlock(self._mutex):
            ctypes.pythonapi.Py_DecRef(ctypes.py_object(self.memory))


class _Inbox:
    def __init__(self, token: bytes, origin: bytes) -> None:
        self._greeting = token + origin
        self._listener = _unix_socket()
        try:
            self._listener.bind(_address(token))
            self._listener.listen(1)
        except OSError:
            self._listener.close()
            raise

    def receive(self) -> tuple[mmap.mmap, Callable[[], float]]:
        with ExitStack() as opened:
            stream = opened.enter_context(self._listener.accept()[0])
            stream.setblocking(False)
            if not _is_same_user(stream):
                raise PermissionError("the sender belongs to another user")
            greeting, files, _, _ = socket.recv_fds(stream, GREETING_BYTES_MAX, 1)
            for file in files:
                opened.callback(os.close, file)
            if greeting != self._greeting or not files:
                raise OSError("the sender has another clock, or its memory did not arrive")
            return mmap.mmap(files[0], 0, prot=mmap.PROT_READ), SystemClock.monotonic

    def close(self) -> None:
        self._listener.close()


def _unix_socket() -> socket.socket:
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    made.setblocking(False)
    return made


def _address(token: bytes) -> str:
    """Return the abstract address of an inbox. Every user can list these, so it does not show the token."""
    return f"\0cachegrid-{hashlib.blake2b(token, digest_size=16).hexdigest()}"


def _is_same_user(stream: socket.socket) -> bool:
    found = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    user: int = CREDENTIALS.unpack(found)[1]
    return user == os.geteuid()
