"""`cache stats`, `ready` and `drain`: inspect one member, or shut it down gracefully."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from cache.cli.options import Target, json_option, target_options
from cache.cli.outcome import NOT_FOUND, say, say_json, warn
from cache.cli.requests import call_member, observe
from cache.errors import CacheError, ClosedError, IndeterminateError, UnavailableError

if TYPE_CHECKING:
    from cache.cli.members import Members
    from cache.cli.visit import Visit
    from cache.cluster.client.member import RemoteMember

READY_INTERVAL: Final = 0.2
"""Seconds between two checks of `cache ready --wait`."""


@click.command()
@json_option
@target_options
def stats(*, as_json: bool, target: Target) -> None:
    """Show one member's state and counters."""

    async def read(member: RemoteMember | Visit) -> dict[str, Any]:  # Any: numbers, text and flags
        return {**await member.inspect("status"), **await member.inspect("stats")}

    readings = call_member(target, read)
    if as_json:
        say_json(readings)
        return
    width = max(map(len, readings), default=0)
    for name, value in readings.items():
        say(f"{name:<{width}}  {_number(value)}")


def _number(value: object) -> str:
    if isinstance(value, float) and not value.is_integer():
        return f"{value:.3f}"
    if isinstance(value, float | int) and not isinstance(value, bool):
        return f"{int(value):,}"
    return str(value)


@click.command()
@click.option(
    "--wait", default=0.0, metavar="SECONDS", help="How long to keep checking.  [default: once]"
)
@click.option(
    "--for-restart", is_flag=True, help="Also require that the cluster can spare a member or host."
)
@click.option("--no-data", is_flag=True, help="Accept a host whose processes all have data=false.")
@target_options
def ready(wait: float, *, for_restart: bool, no_data: bool, target: Target) -> None:
    """Exit with 0 if this member serves and nothing is left to copy or move, else with 1.

    In a rolling restart, wait for this before you stop the next member. With --for-restart, it also checks
    that the quorums can spare one, as `cache members` does. A host with `peers` is ready only if
    one of its processes holds data. A host without them is ready whenever its store opens.
    """
    check = partial(_ready, wait=wait, for_restart=for_restart, no_data=no_data)
    unfinished = observe(target, check)
    say("ready" if not unfinished else f"not ready: {unfinished}")
    if unfinished:
        raise SystemExit(NOT_FOUND)


async def _ready(members: Members, wait: float, *, for_restart: bool, no_data: bool) -> str:
    """Return a description of the unfinished work, or "" if the member is ready."""
    deadline = time.monotonic() + wait
    while True:
        try:
            status = await (await members.first()).inspect("status")
            unfinished = _unfinished(status)
            if not (unfinished or no_data) and status.get("lacks_data"):
                unfinished = "no member with data serves here; start the workers, or pass --no-data"
            if for_restart and not unfinished:
                restart = (await members.observer.overview())["restart"]
                unfinished = "" if restart["safe"] else restart["why"]
        except ClosedError:
            unfinished = "the member is starting or stopping"
        except (UnavailableError, IndeterminateError):  # The process may not listen yet.
            if time.monotonic() >= deadline:
                raise
            unfinished = "no response"
        if not unfinished:
            await _warn_of_missing_dump(members, status)
        if not unfinished or time.monotonic() >= deadline:
            return unfinished
        await asyncio.sleep(READY_INTERVAL)


async def _warn_of_missing_dump(members: Members, status: dict[str, Any]) -> None:
    """Warn if a dump is missing. For a host member, query a worker, because only data members know."""
    # Any: MessagePack values
    if address := status.get("worker_address"):
        with suppress(CacheError):  # The warning must not fail a probe.
            status = await members.inspect(address, "status")
    if status.get("missing_dump_seconds"):
        warn(
            "the dump of a stopped host is missing, so its entries are absent and counters can restart;"
            " start all hosts before you send traffic"
        )


def _unfinished(status: dict[str, Any]) -> str:  # Any: MessagePack values
    from cache.cluster.inspection import UNFINISHED

    names = ("missing_members", *UNFINISHED)
    counts = ", ".join(f"{name}={status[name]}" for name in names if status.get(name))
    return status.get("refusal") or counts or ("" if status["settled"] else "joining")


@click.command()
@click.option(
    "--wait", default=60.0, show_default=True, metavar="SECONDS", help="Limit for the drain."
)
@json_option
@target_options
def drain(wait: float, *, as_json: bool, target: Target) -> None:
    """Make a member migrate its data and leave; print the result.

    Exits with 1 if some data could not be migrated, for example because the last member of a cluster
    has no folder for a dump. An application that contains the member keeps running without a cache,
    so stop such an application instead. The exception is a host member, at the address that
    siblings list in `peers`: it only passes on its vote, and the workers keep serving.
    """
    if target.app is not None and (target.find()[0] or not target.has_store()):
        raise click.UsageError("drain stops one member: name it with --at instead of --app")
    receipt = call_member(target, lambda member: member.drain(timeout=wait))
    say(json.dumps(receipt) if as_json else describe_receipt(receipt))
    if not receipt["complete"]:
        raise SystemExit(NOT_FOUND)


def describe_receipt(receipt: dict[str, Any]) -> str:  # Any: MessagePack values
    """Format a drain result as one line."""
    outcome = "complete" if receipt["complete"] else f"INCOMPLETE, {receipt['remaining']} remaining"
    dumped = receipt.get("dumped")
    return (
        f"drained {outcome}: {receipt['partitions']} partitions, {receipt['keys']} keys "
        f"in {receipt['seconds']:.2f} s"
        + (f"; dumped {dumped} entries, including tombstones" if dumped else "")
    )
