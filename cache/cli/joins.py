"""`cache pending`, `cache approve` and `cache reject`: the requests to join a cluster with `--admit ask`."""

from __future__ import annotations

import json
from typing import Any, Literal

import click

from cache.cli.options import Target, json_option, target_options
from cache.cli.outcome import NOT_FOUND, fail, run


@click.command()
@json_option
@target_options
def pending(*, as_json: bool, target: Target) -> None:
    """List the nodes that wait for approval: name, address and host, oldest first."""
    requests = run(_review(target, "pending"))
    if as_json:
        click.echo(json.dumps(requests, indent=2))
        return
    for one in requests:
        click.echo(f"{one['name']}  {one['address']}  {one['host'] or '-'}")


@click.command()
@click.argument("name")
@target_options
def approve(name: str, *, target: Target) -> None:
    """Let the waiting node NAME join. Exits with 1 if it has no pending request."""
    _report(name, "approved", is_done=run(_review(target, "approve", name)))


@click.command()
@click.argument("name")
@target_options
def reject(name: str, *, target: Target) -> None:
    """Reject the waiting node NAME. Exits with 1 if it has no pending request."""
    _report(name, "rejected", is_done=run(_review(target, "reject", name)))


def _report(name: str, outcome: str, *, is_done: bool) -> None:
    if not is_done:
        fail(f"{name} has no pending request; `cache pending` lists them", NOT_FOUND)
    click.echo(f"{outcome} {name}")


async def _review(
    target: Target, action: Literal["pending", "approve", "reject"], name: str = ""
) -> Any:  # Any: MessagePack values
    async with target.connect() as member:
        return await member.review_joins(action, name)
