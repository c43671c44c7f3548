"""The output of commands, their exit codes, and one-line error messages in place of tracebacks.

All text goes through `say` or `warn`, because keys, ids, names and errors come from users and peers.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Coroutine
from typing import Any, Final, NoReturn, TypeVar

import click

from cache.cli.logs import TextFormatter
from cache.cli.tables import printable
from cache.errors import CacheError, CodecError, ConfigError, IndeterminateError, JoinRefusedError

OK: Final = 0
NOT_FOUND: Final = 1
"""The key is absent, the member is not ready, or a drain could not migrate all data."""
USAGE: Final = 2
NO_CONNECTION: Final = 3
"""No member responds at the address, or it rejects the cluster name or secret."""
REJECTED: Final = 4
"""The member rejected the request; nothing was applied."""
INDETERMINATE: Final = 5
"""The request timed out or lost its connection after it was sent, and may have been applied."""
INTERRUPTED: Final = 130

T = TypeVar("T")

SHOWN_LOGS: Final = ("cache.cluster.hosting.admission", "cache.upgrades")


def say(*lines: str) -> None:
    """Print lines, with their control characters escaped."""
    for line in lines:
        click.echo(printable(line))


def say_json(value: object) -> None:
    """Print a value as indented JSON, which has only printable ASCII."""
    say(*json.dumps(value, indent=2).split("\n"))


def warn(message: str) -> None:
    """Print `message` on stderr."""
    click.echo(f"cache: {printable(message)}", err=True)


def fail(message: str, code: int) -> NoReturn:
    """Print `message` on stderr, and exit with `code`."""
    warn(message)
    raise SystemExit(code)


def run(work: Coroutine[Any, Any, T]) -> T:  # Any: asyncio's own parameters
    """Run a command's coroutine; turn errors of the library and of the system into exit codes."""
    # The library's log would only repeat the error message.
    logging.getLogger("cache").addHandler(logging.NullHandler())
    # Only the log explains a wait for approval, which takes minutes, and a dump that is left out.
    handler = logging.StreamHandler()
    handler.setFormatter(TextFormatter())
    for name in () if logging.getLogger().handlers else SHOWN_LOGS:
        logging.getLogger(name).addHandler(handler)
    try:
        return asyncio.run(work)
    except BrokenPipeError:
        raise  # Click exits quietly when the reader of the output has gone.
    except (CacheError, OSError) as error:
        fail(str(error) or type(error).__name__, exit_code(error))
    except KeyboardInterrupt:
        fail("interrupted", INTERRUPTED)
    finally:
        for name in SHOWN_LOGS:
            logging.getLogger(name).removeHandler(handler)


def exit_code(error: Exception) -> int:
    """Return the exit code for an error of the library or of the system."""
    match error:
        case ConfigError() | CodecError():
            return USAGE
        case IndeterminateError():  # Comes first, because a timeout is also an OSError.
            return INDETERMINATE
        case JoinRefusedError() | OSError():
            return NO_CONNECTION
        case _:
            return REJECTED
