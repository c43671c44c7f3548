"""Functions to declare as tasks: `run_command = app.task(shell)`, `call_api = app.task(http, retries=5)`."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from io import FileIO
from typing import Any, Final

from cache.database.config import Duration, seconds
from cache.database.jobs.errors import RetryLaterError
from cache.durable.frames import own_call_id
from cache.errors import Fatal, TooLargeError, UsageError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.forks import watch
from cache.runtime.system.machine import IS_POSIX

OUTPUT_BYTES_MAX: Final = 256 * 1024
"""Bytes that are kept of the end of a command's stdout, and of its stderr."""

PIPE_BYTES_MAX: Final = 1024 * 1024
"""The most that a pipe holds, so one read of this size empties it."""

KILL_DELAY: Final = 5.0
"""Seconds between SIGTERM and SIGKILL for a command that is stopped."""

BODY_BYTES_MAX: Final = 1024 * 1024
"""Size of the largest HTTP response."""

RETRIED_STATUSES: Final = frozenset({408, 409, 425, 429})
"""The 4xx statuses that are retried. An API returns 409 while it still works on the same idempotency key."""

RETRY_AFTER_MAX: Final = 3600.0
"""Seconds of the longest pause that a server can request."""

_WATCHED: Final = (
    'exec 3<&0 </dev/null; (trap "" TERM; (read _ <&3; kill -KILL 0) >/dev/null 2>&1 & );'
    ' exec "$@" 3<&-'
)
"""Runs a command beside a process that kills their group when the worker's end of a pipe closes. A worker
that is killed therefore leaves no command running beside its repetition. The outer subshell keeps that
process from being a child of the command, which may wait for all its children.
"""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The outcome of `shell`. A negative exit code is the number of the signal that ended the command.

    `stdout` and `stderr` each hold the last 256 KiB as text. `truncated` is true if either was longer.
    """

    exit_code: int
    stdout: str
    stderr: str
    truncated: bool = False


class CommandError(Exception):
    """A command of `shell` has ended with an exit code other than 0."""

    def __init__(self, exit_code: int, stderr: str) -> None:
        super().__init__(f"exit code {exit_code}: {stderr.strip()[-1000:]}")
        self.exit_code = exit_code


async def shell(
    command: str | list[str],
    *,
    timeout: Duration | None = None,
    cwd: str | None = None,
    env: dict[str, str] | None = None,
    check: bool = True,
) -> CommandResult:
    """Run a command. Its whole process group is killed when it ends or loses its worker.

    After a timeout or a cancellation the group gets SIGTERM, and SIGKILL once the command has ended or 5 s
    have passed.

    Args:
        command: a program with its arguments, or a line for `sh`. Never build a line from a user's input.
        timeout: the time after which `TimeoutError` is raised.
        cwd: the working directory.
        env: further environment variables. `CACHE_CALL_ID` holds the `call_id()`. They pass through `sh`,
            which may drop a name such as "a.b".
        check: whether an exit code other than 0 raises `CommandError`, so that the task is retried.
    """
    if not command:
        raise UsageError(
            "the command is empty; write a program and its arguments, or a line for sh"
        )
    if not IS_POSIX:
        raise UsageError(
            "this task needs /bin/sh, which Windows lacks; use `subprocess` in your own"
        )
    arguments = ["/bin/sh", "-c", command] if isinstance(command, str) else command
    limit = None if timeout is None else seconds("timeout", timeout)
    own = {} if (key := own_call_id()) is None else {"CACHE_CALL_ID": key}
    tails = bytearray(), bytearray()
    with ExitStack() as files:
        stdout, stderr = (files.enter_context(_capture(tail)) for tail in tails)
        watched, held = os.pipe()
        files.callback(os.close, watched)
        # A forked child, such as that of a process pool, may outlive the worker.
        watch(files.enter_context(FileIO(held, "w")), FileIO.close)
        process = await asyncio.create_subprocess_exec(
            *("/bin/sh", "-c", _WATCHED, "sh", *arguments),
            stdin=watched,
            stdout=stdout,
            stderr=stderr,
            cwd=cwd,
            env={**os.environ, **own, **(env or {})},
            start_new_session=True,
        )
        try:
            async with time_limit(limit):
                code = await process.wait()
        except TimeoutError:
            raise TimeoutError(f"the command took over timeout={limit:g} s") from None
        finally:
            await _stop(process)
    output, errors = (tail[-OUTPUT_BYTES_MAX:].decode(errors="replace") for tail in tails)
    if check and code:
        raise CommandError(code, errors)
    return CommandResult(code, output, errors, truncated=max(map(len, tails)) > OUTPUT_BYTES_MAX)


async def _stop(process: asyncio.subprocess.Process) -> None:
    try:
        if process.returncode is None:
            with suppress(ProcessLookupError, PermissionError, TimeoutError):
                os.killpg(process.pid, signal.SIGTERM)
                await asyncio.wait_for(process.wait(), KILL_DELAY)
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


@contextmanager
def _capture(tail: bytearray) -> Iterator[int]:
    """Yield a pipe, and keep the end of its data in `tail`.

    A file would be truncated by `>/dev/stderr`. With asyncio's pipes, `wait` would also wait for the
    command's background processes.
    """
    loop, (source, sink) = asyncio.get_running_loop(), os.pipe()

    def read() -> None:
        with suppress(BlockingIOError):
            tail.extend(os.read(source, PIPE_BYTES_MAX))
            del tail[: -OUTPUT_BYTES_MAX - 1]  # One more byte shows that the output was longer.

    with FileIO(source), FileIO(sink, "w"):
        os.set_blocking(source, False)
        loop.add_reader(source, read)
        try:
            yield sink
        finally:
            loop.remove_reader(source)
        read()


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """The outcome of `http`. The names of the headers are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes


class HttpError(RetryLaterError):
    """The server has responded to `http` with a status of 400 or above."""

    def __init__(self, status: int, body: bytes, retry_after: float = 0.0) -> None:
        super().__init__(f"status {status}: {body[:200].decode(errors='replace')}")
        self.status = status
        self.retry_after = retry_after


class HttpClientError(HttpError, Fatal):
    """The server has rejected the request itself, so it is not retried."""


async def http(
    method: str,
    url: str,
    *,
    json: Any = None,  # Any: JSON values
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
    timeout: Duration = 30.0,
) -> HttpResponse:
    """Send an HTTP request with the header `Idempotency-Key`, which is the same in all attempts.

    Redirects are not followed. The arguments are stored on the disk, including the headers.

    Raises:
        HttpError: the status is 500 or above, 408, 409, 425 or 429. The task is retried, but not
            before the time in the header `Retry-After`, up to an hour.
        HttpClientError: the status is another one of 400 or above.
        TooLargeError: a response with a status below 400 is over 1 MiB.
        TimeoutError, aiohttp.ClientError: no response arrived. The task is retried.
    """
    import aiohttp  # noqa: PLC0415  # heavy

    own = {} if (key := own_call_id()) is None else {"Idempotency-Key": key}
    limit = aiohttp.ClientTimeout(seconds("timeout", timeout))
    async with (
        aiohttp.ClientSession(headers=own, timeout=limit) as session,
        session.request(
            method, url, json=json, data=body, headers=headers, allow_redirects=False
        ) as response,
    ):
        content = bytearray()
        async for chunk in response.content.iter_any():
            content += chunk
            if len(content) > BODY_BYTES_MAX:
                if not response.ok:  # An error keeps only the beginning.
                    break
                raise TooLargeError(
                    f"the response is over {BODY_BYTES_MAX:,} bytes; write your own task"
                )
    if response.status >= 400:
        is_retried = response.status >= 500 or response.status in RETRIED_STATUSES
        kind = HttpError if is_retried else HttpClientError
        raise kind(response.status, bytes(content), _retry_after(response.headers))
    names = {
        name.decode(errors="replace").lower(): value.decode(errors="replace")
        for name, value in response.raw_headers
    }
    return HttpResponse(response.status, names, bytes(content))


def _retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that `Retry-After` specifies; 0 if it is missing or malformed (RFC 9110 §10.2.3)."""
    from email.utils import mktime_tz, parsedate_tz  # noqa: PLC0415  # heavy

    text, pause = headers.get("Retry-After", "").strip(), 0.0
    with suppress(ValueError, OverflowError):
        if text.isdecimal():
            pause = float(text)
        elif (end := parsedate_tz(text)) is not None:
            sent = parsedate_tz(headers.get("Date", ""))  # The server's clock may differ.
            pause = mktime_tz(end) - (time.time() if sent is None else mktime_tz(sent))
    return min(max(0.0, pause), RETRY_AFTER_MAX)
