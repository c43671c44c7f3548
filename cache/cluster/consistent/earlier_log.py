"""Detects the state that siblings leave behind when `peers`, `groups` or `data_dir` changes.

Siblings use a shared log without `peers`, and Raft with them. Neither reads the other's state, so counters
and ids would restart unnoticed.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.cluster.raft.founding import group_count
from cache.errors import UnavailableError

RAFT_USED: Final = "raft.used"
"""Marks a host that has used Raft. Its store proves nothing, because it exists even if it is never used."""


def reject_other_groups(folder: Path, name: str) -> None:
    """Raise `UnavailableError` if `folder` has a shared log for another number of groups than `name`."""
    for path in folder.iterdir():
        found = re.fullmatch(r"(main(-\d+-of-\d+)?)\.\d+", path.name)
        if found and (count := group_count(found[1])) != group_count(name):
            raise UnavailableError(
                f"this host has used consistent structures with groups={count}, and their state is not"
                " carried over: counters and ids would restart. Undo the change of `groups`, or stop all"
                f" processes and remove {folder} to accept that"
            )


def reject_earlier_log(folder: Path, *, has_peers: bool) -> None:
    """Raise `UnavailableError` if this host has used the other kind of log. Record the use of Raft."""
    pattern = "main*.[0-9]*" if has_peers else RAFT_USED
    if any(folder.glob(pattern)):
        raise UnavailableError(
            f"this host has used consistent structures {'without' if has_peers else 'with'} `peers`, and"
            " their state is not carried over: counters and ids would restart. Undo the change of `peers`,"
            f" or stop the processes with the old setting and remove {folder / pattern} to accept that"
        )
    if has_peers:
        with suppress(OSError):  # The other hosts can serve locks while this disk is full.
            (folder / RAFT_USED).touch(0o600)


def reject_other_folder(folder: Path, link: Path) -> None:
    """Point `link` to `folder`. Raise `UnavailableError` if it points to another folder that still exists.

    Creating a link is atomic, so only one of two processes with different folders succeeds.
    """
    with suppress(OSError):  # The log reports a faulty disk itself.
        if link.is_symlink() and not link.exists():
            link.unlink(missing_ok=True)
        if not link.exists():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            link.symlink_to(folder.resolve())
    with suppress(OSError):
        if link.exists() and not (folder.exists() and link.samefile(folder)):
            raise UnavailableError(
                f"this host keeps its consistent structures in {link.readlink()}; with a second log, locks"
                " would have two holders and counters would restart. Undo the change of `data_dir`, or stop"
                f" all processes and either move that folder to {folder} or remove it"
            )
