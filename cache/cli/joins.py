"""`cache pending`, `cache approve` and `cache reject`: the requests to join a cluster with `--admit ask`."""

from __future__ import annotations

from typing import Literal

import click

from cache.cli.options import Target, json_option, target_options
from cache.cli.outcome import NOT_FOUND, fail, say, say_json
from cache.cli.requests import call_member


@click.command()
@json_option
@target_options
def pending(*, as_json: bool, target: Target) -> None:
    """List the nodes that wait for approval: name, address and host, oldest first."""
    requests = call_member(target, lambda member: member.review_joins("pending"))
    if as_json:
        say_json(requests)
        return
    for one in requests:
        say(f"{one['name']}  {one['address']}  {one['host'] or '-'}")


@click.command()
@click.argument("name")
@target_options
def approve(name: str, *, target: Target) -> None:
    """Let the waiting node NAME join. Exits with 1 if it has no pending request."""
    _decide(target, "approve", name, "approved")


@click.command()
@click.argument("name")
@target_options
def reject(name: str, *, target: Target) -> None:
    """Reject the waiting node NAME. Exits with 1 if it has no pending request."""
    _decide(target, "reject", name, "rejected")


def _decide(target: Target, action: Literal["approve", "reject"], name: str, outcome: str) -> None:
    if not call_member(target, lambda member: member.review_joins(action, name)):
        fail(f"{name} has no pending request; `cache pending` lists them", NOT_FOUND)
    say(f"{outcome} {name}")
