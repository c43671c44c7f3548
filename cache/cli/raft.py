"""`cache raft info`: the groups of consistent structures, as one member sees them."""

from __future__ import annotations

from typing import Any

import click

from cache.cli.options import Target, json_option, target_options
from cache.cli.outcome import say, say_json
from cache.cli.requests import call_member


@click.group()
def raft() -> None:
    """Inspect the Raft groups."""


@raft.command()
@json_option
@target_options
def info(*, as_json: bool, target: Target) -> None:
    """Show each group as one member sees it: role, leader, term, indexes, voters and their lag.

    Only the leader knows the lag; select it with `--at`. Worker processes on one host share a log instead
    of electing a leader, and its file is shown.
    """
    groups = call_member(target, lambda member: member.inspect("consensus"))
    if as_json:
        say_json(groups)
        return
    for group in groups.values():
        say(*_lines(group, target.name))


def _lines(group: dict[str, Any], at: str) -> list[str]:  # Any: fields of `GroupInfo`
    """Format the report of one group."""
    lines = [f"group {group['group']} as seen by {at}"]
    if not group["uuid"]:
        return [*lines, f"  none yet     {group['waits_for']}"]
    if group.get("shared_log"):
        return [*lines, *_lines_of_shared(group)]
    lines += _lines_without_replica(group) if group["replica"] is None else _lines_of_replica(group)
    if group["other_groups"]:
        others = ", ".join(group["other_groups"])
        lines.append(f"  other groups {others}: members were started apart from each other")
    return lines


def _lines_without_replica(group: dict[str, Any]) -> list[str]:  # Any: fields of `GroupInfo`
    return [
        "  role         no replica",
        f"  leader       {group['leader'] or 'unknown'}",
        "  voters       unknown to this member; query another one with --at",
    ]


def _lines_of_replica(group: dict[str, Any]) -> list[str]:  # Any: fields of `GroupInfo`
    lines = [
        f"  role         {group['role'] or 'stopped'} ({group['replica']})",
        f"  leader       {group['leader'] or 'nobody'}",
        f"  term         {group['term']:,}",
        f"  commit       {group['commit']:,}",
        f"  applied      {group['applied']:,}",
        f"  log          {group['first_index']:,} to {group['last_index']:,}",
        f"  snapshot to  {group['snapshot_index']:,}",
    ]
    lines += [f"  voter        {_member(group, one)}" for one in group["voters"]]
    lines += [f"  learner      {_member(group, one)}" for one in group["learners"]]
    if group["halted"]:
        lines.append(f"  stopped      {group['halted']}")
    return lines


def _lines_of_shared(group: dict[str, Any]) -> list[str]:  # Any: fields of `GroupInfo`
    lines = [
        f"  shared log   {group['shared_log']}",
        f"  applied      {group['applied']:,}",
        f"  on the disk  {group['flushed']:,}",
    ]
    return [*lines, f"  stopped      {group['halted']}"] if group["halted"] else lines


def _member(group: dict[str, Any], replica: str) -> str:  # Any: fields of `GroupInfo`
    if replica in group["gone"]:
        return f"{replica}  its log is lost"
    if replica == group["leader"]:
        return f"{replica}  leads"
    lag = group["lag"].get(replica)
    return replica if lag is None else f"{replica}  lag {lag:,}"
