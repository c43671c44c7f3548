"""`SessionFiles`: finds the sessions of dead processes, so that their locks are released without delay.

While a process depends on its session, it locks a file named after the session. The system releases the lock
however the process exits. A paused process keeps the lock, and its session expires by its time to live.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.runtime.system.files import open_file, remove_file
from cache.runtime.system.locks import lock_file

SUFFIX: Final = ".session"


class SessionFiles:
    """The session files of one group. This process locks at most one of them."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._prefix = f"{name}-"
        # The pattern keeps the files of the groups "main" and "main-3" apart.
        self._pattern = re.compile(rf"{re.escape(self._prefix)}(\d+){re.escape(SUFFIX)}")
        self._file: int | None = None

    def begin(self, session: int) -> None:
        """Create and lock the file of `session`."""
        path = self._folder / f"{self._prefix}{session}{SUFFIX}"
        draft = path.with_suffix(".new")
        self._file = open_file(draft, os.O_CREAT | os.O_WRONLY)
        # Lock before the rename, because an unlocked file counts as dead.
        locked = lock_file(self._file)
        assert locked, "nobody else knows this name"
        draft.rename(path)

    def end(self) -> None:
        """Unlock the session's file; idempotent.

        In a forked child this closes the inherited descriptor, so that only the parent holds the lock.
        """
        file, self._file = self._file, None
        if file is not None:
            os.close(file)

    def dead(self) -> list[int]:
        """Return the sessions whose files no process has locked; none if the folder was removed."""
        found = [
            (path, self._pattern.fullmatch(path.name)) for path in self._folder.glob(f"*{SUFFIX}")
        ]
        return sorted(int(match[1]) for path, match in found if match and _is_free(path))

    def remove(self, session: int) -> None:
        """Remove the file of a closed session."""
        remove_file(self._folder / f"{self._prefix}{session}{SUFFIX}")


def _is_free(path: Path) -> bool:
    with suppress(OSError), os.fdopen(open_file(path, os.O_RDONLY), "rb") as file:
        return lock_file(file, shared=True)
    return False
