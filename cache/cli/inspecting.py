"""`cache stats`, `ready`, `drain` and `forget`: inspect one member, or remove one."""

from __future__ import annotations

import asyncio
import json
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from cache.cli.options import WAIT, Target, json_option, target_options
from cache.cli.outcome import NOT_FOUND, say, say_json
from cache.cli.requests import call_member, observe
from cache.cli.tables import count, duration, table
from cache.errors import ClosedError, IndeterminateError, UnavailableError

if TYPE_CHECKING:
    from cache.cli.members import TargetMembers
    from cache.cli.visit import Visit
    from cache.cluster.client.remote_member import RemoteMember

READY_INTERVAL: Final = 0.2
"""Seconds between two checks of `cache ready --wait`."""


@click.command()
@json_option
@target_options
def stats(*, as_json: bool, target: Target) -> None:
    """Show one member's state and counters, and those of each cached function."""

    async def read(member: RemoteMember | Visit) -> dict[str, Any]:  # Any: numbers, text and flags
        functions = (await member.inspect("metrics"))["functions"]
        return {
            **await member.inspect("status"),
            **await member.inspect("stats"),
            "functions": functions,
        }

    readings = call_member(target, read)
    if as_json:
        say_json(readings)
        return
    functions = readings.pop("functions")
    width = max(map(len, readings), default=0)
    for name, value in readings.items():
        say(f"{name:<{width}}  {_number(value)}")
    rows = [
        (
            *(one["name"], one["map"], count(one["hits"]), count(one["misses"])),
            *(count(one["loads"]), count(one["errors"])),
            duration(one["load_seconds"] / one["loads"] if one["loads"] else None),
        )
        for one in functions
    ]
    if rows:
        headings = ("function", "map", "hits", "misses", "loads", "errors", "mean load")
        say("", *table(headings, rows, right=range(2, 7)))


def _number(value: object) -> str:
    if isinstance(value, float) and not value.is_integer():
        return f"{value:.3f}"
    if isinstance(value, float | int) and not isinstance(value, bool):
        return f"{int(value):,}"
    return str(value)


@click.command()
@click.option(
    "--wait",
    default="0",
    type=WAIT,
    metavar="DURATION",
    help="How long to keep checking.  [default: once]",
)
@click.option(
    "--for-restart", is_flag=True, help="Also require that the cluster can spare a member."
)
@click.option("--no-data", is_flag=True, help="Accept a cluster whose members all have data=false.")
@target_options
def ready(wait: float, *, for_restart: bool, no_data: bool, target: Target) -> None:
    """Exit with 0 if this member serves and is ready. Else say why not, and exit with 1.

    A new member is not ready while a partition lacks a replica. In a rolling restart, wait with
    --for-restart before you stop the next member: it also checks that nothing moves, and that the quorums
    can spare one. A host without `peers` is ready whenever its store opens.
    """
    check = partial(_ready, wait=wait, for_restart=for_restart, no_data=no_data)
    unfinished = observe(target, check)
    say("ready" if not unfinished else f"not ready: {unfinished}")
    if unfinished:
        raise SystemExit(NOT_FOUND)


async def _ready(members: TargetMembers, wait: float, *, for_restart: bool, no_data: bool) -> str:
    """Return a description of the unfinished work, or "" if the member is ready."""
    deadline = time.monotonic() + wait
    while True:
        try:
            status = await (await members.first()).inspect("status")
            unfinished = status["unready"] or ""
            if not (unfinished or no_data) and status.get("lacks_data"):
                unfinished = "no member with data serves; start one, or pass --no-data"
            if for_restart and not unfinished:
                restart = (await members.observer.overview())["restart"]
                unfinished = "" if restart["safe"] else restart["why"]
        except ClosedError as error:
            unfinished = f"the member is starting or stopping ({error})"
        except (UnavailableError, IndeterminateError):  # The process may not listen yet.
            if time.monotonic() >= deadline:
                raise
            unfinished = "no response"
        if not unfinished or time.monotonic() >= deadline:
            return unfinished
        await asyncio.sleep(READY_INTERVAL)


@click.command()
@click.option(
    "--wait",
    default="60s",
    type=WAIT,
    show_default=True,
    metavar="DURATION",
    help="Limit for the drain.",
)
@json_option
@target_options
def drain(wait: float, *, as_json: bool, target: Target) -> None:
    """Make a member migrate its data and leave; print the result.

    Exits with 1 if some data could not be migrated, for example from the last member of a cluster.
    An application that contains the member keeps running without a cache, so stop it instead. The
    workers of a host go on with the other hosts. A drain that would cost them their quorum is refused.
    """
    if target.app is not None and (target.find() or not target.has_store()):
        raise click.UsageError("drain stops one member: name it with --at instead of --app")
    receipt = call_member(target, lambda member: member.drain(timeout=wait))
    say(json.dumps(receipt) if as_json else describe_receipt(receipt))
    if not receipt["complete"]:
        raise SystemExit(NOT_FOUND)


@click.command()
@click.argument("address")
@click.option(
    "--keep-entries",
    is_flag=True,
    help="Promise that it has not served since it fell silent, as after a loss of power.",
)
@target_options
def forget(address: str, *, keep_entries: bool, target: Target) -> None:
    """Give up the member at ADDRESS, which is gone for good, so that the others need its vote no more.

    Run it at a member that waits for it. If that side had no quorum, it may have missed writes, and begins
    empty unless you pass --keep-entries. A member that responds is not forgotten.
    """

    async def call(member: RemoteMember | Visit) -> str | None:
        await member.forget(address, keep_entries=keep_entries)
        refusal: str | None = (await member.inspect("status"))["refusal"]
        return refusal

    refusal = call_member(target, call)
    say(f"forgot {address}" + (f"; still {refusal}" if refusal else ""))


def describe_receipt(receipt: dict[str, Any]) -> str:  # Any: MessagePack values
    """Format a drain result as one line."""
    outcome = "complete" if receipt["complete"] else f"INCOMPLETE, {receipt['remaining']} remaining"
    return (
        f"drained {outcome}: {receipt['partitions']} partitions, {receipt['keys']} keys "
        f"in {receipt['seconds']:.2f} s"
    )
