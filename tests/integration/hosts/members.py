"""Finds and ends the member processes that the workers of a test have started."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from cache.cluster.hosting.files import MemberFiles
from cache.store.folder import Place
from tests.integration.host.workers import until


def _members(folder):
    return [
        MemberFiles(Place(lock.parent, None, None)) for lock in Path(folder).rglob("member.lock")
    ]


def member_pid(folder):
    """Return the process id of the one serving member whose files are below `folder`, or None."""
    cards = [one.card() for one in _members(folder) if one.is_running()]
    return next((card.pid for card in cards if card and card.state == "serving"), None)


def end_members(folder):
    """Kill the members whose files are below `folder`. End their workers first."""

    def have_ended():
        running = [one for one in _members(folder) if one.is_running()]
        for card in filter(None, (one.card() for one in running)):
            with suppress(ProcessLookupError):
                os.kill(card.pid, signal.SIGKILL)
        return not running

    until(have_ended)
