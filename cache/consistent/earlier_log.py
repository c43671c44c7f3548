"""Detects the state that siblings leave behind when `peers`, `groups` or `data_dir` changes.

Siblings use a shared log without `peers`, and Raft with them. Neither reads the other's state, so counters
and ids would restart unnoticed.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cache.cluster.membership.discovery.hosts import host_link, name_of
from cache.cluster.net.names import is_name
from cache.cluster.raft.founding import group_count
from cache.errors import ConfigError, UnavailableError
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.files import make_link, read_link
from cache.runtime.system.users import make_folders
from cache.store.private import make_private_folder
from cache.upgrades.shared_log import move_shared_log

if TYPE_CHECKING:
    from cache.cluster.config.siblings import Siblings

logger = GuardedLogger(__name__)

RAFT_USED: Final = "raft.used"
"""Marks a host that has used Raft, and lists the `peers` of that time and then `member@hostname`.

The host's store proves nothing, because it exists even if it is never used.
"""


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


def reject_earlier_log(folder: Path, peers: Sequence[str], name: str, *, has_vote: bool) -> None:
    """Raise `UnavailableError` if this host has used another log. Record the use of Raft.

    A host's Raft log is named after its entry in `peers`. If all entries change, no host remembers the group.
    The same holds if the `name` of each host member changes, although the entries stay.
    """
    pattern = "main*.[0-9]*" if peers else RAFT_USED
    if any(folder.glob(pattern)):
        raise _changed_peers("without `peers`" if peers else "with `peers`", folder / pattern)
    if peers:
        mark = folder / RAFT_USED
        with suppress(OSError):  # The other hosts can serve locks while this disk is full.
            mark.touch(0o600)
            words = mark.read_text(errors="replace").split()
            earlier = [word for word in words if ":" in word]  # The last word has no colon.
            if earlier and set(earlier).isdisjoint(peers):
                raise _changed_peers(f"with peers={','.join(earlier)}", mark)
            former, _, writer = (words[-1] if words else "").partition("@")
            if not has_vote and any(map(is_name, peers)):
                name = former  # DNS may not list this host yet, so its entry is unknown.
            # Containers that share a volume have other entries too, but each finds its log there.
            if writer == socket.gethostname() and former not in ("", name):
                if former in map(name_of, peers) or name in map(name_of, earlier):
                    raise _renamed(former, name, mark)
                if has_vote and name not in map(name_of, peers):
                    logger.warning(
                        "consistent.new_voter name=%s before=%s: this host begins an empty log. If all"
                        " hosts have done so at once, counters and ids restart",
                        *(name, former),
                    )
            if words != (current := [*peers, f"{name}@{socket.gethostname()}"]):
                mark.write_text("\n".join(current))


def _renamed(former: str, name: str, mark: Path) -> UnavailableError:
    return UnavailableError(
        f"this host has used consistent structures as {former}, and is now {name}. Their state is not"
        " carried over: counters and ids would restart. Give this host its former entry of `peers`, with"
        f" the same number of addresses in DNS, or remove {mark} to accept that"
    )


def _changed_peers(setting: str, files: Path) -> UnavailableError:
    return UnavailableError(
        f"this host has used consistent structures {setting}, and their state is not carried over:"
        " counters and ids would restart. Undo the change of `peers`, or stop the processes with the old"
        f" setting and remove {files} to accept that"
    )


def reject_other_folder(folder: Path, link: Path) -> None:
    """Point `link` to `folder`. Raise `UnavailableError` if it points to another folder that still exists.

    Creating a link is atomic, so only one of two processes with different folders succeeds.
    """
    with suppress(OSError):  # The log reports a faulty disk itself.
        if (target := read_link(link)) is not None and not target.exists():
            if not folder.exists():
                logger.warning(
                    "consistent.folder_removed folder=%s: the state of this host's consistent structures is"
                    " gone, so counters and ids can restart. Set `data_dir` to keep it from cleaners",
                    target,
                )
            link.unlink(missing_ok=True)
        if read_link(link) is None:
            make_folders(folder)
            make_link(link, folder.resolve())
    reject_other_target(folder, link)


def claim_host_log(folder: Path, root: Path, siblings: Siblings, data_dir: str | None) -> None:
    """Make `folder` the only place for the shared log of a host whose store lies in `root`.

    Members with `peers` and release 0.1 use a folder in `TMPDIR`. A log from there moves to `folder`.
    `TMPDIR` and `root` each get a link, so that a process notices another setting.

    Raises:
        UnavailableError: this host has used another log.
    """
    earlier, earlier_link = siblings.log_folder(data_dir), siblings.log_link()
    links = [root / earlier_link.name]
    with suppress(OSError, ConfigError):  # Then no member has used `TMPDIR`, and none can.
        make_private_folder(earlier_link.parent)
        links.append(earlier_link)
        reject_earlier_log(earlier, (), "", has_vote=False)
    if earlier_link in links[1:]:
        with suppress(
            OSError
        ):  # The link still leads to the whole log, so this process is refused.
            move_shared_log(earlier, folder)
    reject_earlier_log(folder, (), "", has_vote=False)
    for link in links:  # A process that is refused must leave no link.
        reject_other_target(folder, link)
    for link in links:
        reject_other_folder(folder, link)


def claim_raft_log(
    siblings: Siblings, data_dir: str | None, peers: Sequence[str], name: str, *, has_vote: bool
) -> None:
    """Record that a worker uses the Raft log of its host's member, which is called `name`.

    Raises:
        UnavailableError: this host has used another log.
    """
    folder, link = siblings.log_folder(data_dir), siblings.log_link()
    reject_other_target(folder, host_link(link))
    reject_other_folder(folder, link)
    reject_earlier_log(folder, peers, name, has_vote=has_vote)


def record_host_folder(folder: Path, link: Path) -> None:
    """Record that the host member runs on `folder`, whether or not anybody uses its log."""
    with suppress(OSError):  # The log reports a faulty disk itself.
        host_link(link).unlink(missing_ok=True)
        make_link(host_link(link), folder.resolve())


def reject_other_target(folder: Path, link: Path) -> None:
    """Raise `UnavailableError` if `link` points to another folder than `folder`, which exists."""
    with suppress(OSError):
        target = read_link(link)
        if target and target.exists() and not (folder.exists() and target.samefile(folder)):
            raise UnavailableError(
                f"this host keeps its consistent structures in {target}; with a second log, locks"
                " would have two holders and counters would restart. Give every cache and `App` of this name"
                " the same `data_dir`. Undo a change of `data_dir`, or stop all processes and either"
                f" remove that folder or move it to {folder}, which must not exist yet"
            )
