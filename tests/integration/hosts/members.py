"""Finds and ends the members that the workers of a test have started, or runs one in this process."""

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path

from cache.cluster import Node
from cache.cluster.hosting.files import MemberFiles
from cache.daemon.duties import MemberProcess
from cache.runtime.background import LoopThread
from cache.store.folder import Place
from tests.integration.host.workers import until


def _members(folder):
    return [
        MemberFiles(Place(lock.parent, None, None)) for lock in Path(folder).rglob("member.lock")
    ]


def member_pid(folder):
    """Return the process id of the one serving member whose files are below `folder`, or None."""
    cards = [one.running_card() for one in _members(folder) if one.is_running()]
    return next((card.pid for card in cards if card and card.state == "serving"), None)


def has_workers(folder):
    """Return whether a process keeps a member whose files are below `folder`."""
    return any(one.has_workers() for one in _members(folder))


def end_members(folder):
    """Kill the members whose files are below `folder`. End their workers first."""

    def have_ended():
        running = [one for one in _members(folder) if one.is_running()]
        for card in filter(None, (one.running_card() for one in running)):
            with suppress(ProcessLookupError):
                os.kill(card.pid, signal.SIGKILL)
        return not running

    until(have_ended)


def with_member(config):
    """Return `Node(config)` for siblings. Their member starts and closes with it, in a thread.

    The member therefore sees the test's patches, such as a fake DNS.
    """
    node = Node(config)
    if config.is_one_host:
        return node
    thread, start, close, running = LoopThread(), node.start, node.close, []

    async def in_thread(coroutine):
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, thread.loop()))

    async def start_both():
        running.append([post := MemberProcess(config), None])
        try:
            member = running[0][1] = await in_thread(post.make_node())
            await in_thread(member.start())
            post.tell_serving(member)
            await start()
        except BaseException:
            await close_both()
            raise

    async def close_both():
        await close()
        while running:
            post, member = running.pop()
            if member is not None:
                await in_thread(post.close(member))
            os.close(post._lock)
            await asyncio.to_thread(thread.stop)

    node.start, node.close = start_both, close_both
    return node
