"""Runs a command's requests at its target. Each function exits with a message if a request fails."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from cache.cli.options import Target
from cache.cli.outcome import NO_CONNECTION, fail, run

if TYPE_CHECKING:
    from cache.cli.members import TargetMembers
    from cache.cli.visit import Visit
    from cache.cluster.client.remote_member import RemoteMember

T = TypeVar("T")


def observe(target: Target, read: Callable[[TargetMembers], Awaitable[T]]) -> T:
    """Return the result of `read`, which must change nothing. A timeout is reported as no connection."""
    return run(_use(target, lambda members: _or_exit(target, read(members))))


def call_member(target: Target, request: Callable[[RemoteMember | Visit], Awaitable[T]]) -> T:
    """Return the result of `request` at the first member that responds."""

    async def call_first(members: TargetMembers) -> T:
        return await request(await _or_exit(target, members.first()))

    return run(_use(target, call_first))


async def _use(target: Target, work: Callable[[TargetMembers], Awaitable[T]]) -> T:
    from cache.cli.members import TargetMembers

    members = TargetMembers(target)
    try:
        return await work(members)
    finally:
        await members.close()


async def _or_exit(target: Target, request: Awaitable[T]) -> T:
    from cache.cli.members import NO_RESPONSE

    try:
        return await request
    except NO_RESPONSE as error:
        fail(target.describe_failure(str(error)), NO_CONNECTION)
