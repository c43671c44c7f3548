"""The group of commands. Each command imports what it needs when it runs, so that `--help` is quick.

Exit codes: see `cache.cli.outcome`.
"""

from __future__ import annotations

import click

from cache.cli.backups import backup, restore
from cache.cli.dashboard import dashboard, print_token
from cache.cli.data import delete, get, incr, set_
from cache.cli.entities import entities
from cache.cli.importing import import_dumps
from cache.cli.inspecting import drain, forget, ready, stats
from cache.cli.joins import approve, pending, reject
from cache.cli.moving import move
from cache.cli.observing import events, explain, keys, maps, members, top
from cache.cli.options import app_options
from cache.cli.outcome import NOT_FOUND, OK, run, say, say_json, warn
from cache.cli.raft import raft
from cache.cli.runs import check, runs
from cache.cli.schedules import schedules
from cache.cli.serving import node
from cache.cli.working import worker


@click.group(
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Exit codes: 0 done, 1 not found or not complete, 2 wrong usage, 3 no connection, "
    "4 rejected (not applied), 5 unknown whether applied.",
)
@click.version_option(package_name="cachegrid", prog_name="cache")
@app_options
@click.pass_context
def cli(context: click.Context, /, app: str | None, directory: str | None) -> None:
    """Run a member of a cache cluster, or talk to one."""
    command = context.invoked_subcommand
    if directory and not app:
        raise click.UsageError("--directory needs --app, the name of the application")
    if (app or directory) and command in ("node", "demo", "check", "worker"):
        raise click.UsageError(f"{command} has its own options; see `cache {command} --help`")


@cli.command()
@click.option("--keys", "key_count", default=10_000, show_default=True, type=click.IntRange(min=1))
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object at the end.")
def demo(key_count: int, *, as_json: bool) -> None:
    """Start three processes, kill one, add a fourth and drain one, without losing a key.

    Then time first and repeated reads of other members' keys.
    Exits with 0 only if every key was present at every check.
    """
    from cache.cli.demo import run_demo

    failures = run(run_demo(key_count, warn if as_json else say))
    verdict = f"PROVED: none of {key_count:,} keys was lost"
    if failures:
        verdict = f"FAILED: {'; '.join(failures[:5])}"
    if as_json:
        say_json(
            {"proved": not failures, "verdict": verdict, "keys": key_count, "failures": failures}
        )
    else:
        say(*verdict.split("\n"))
    raise SystemExit(NOT_FOUND if failures else OK)


runs.add_command(move)
runs.add_command(schedules)
runs.add_command(entities)
for command in (node, members, stats, raft, ready, drain, get, set_, delete, incr, runs, check):
    cli.add_command(command)
for command in (pending, approve, reject, dashboard, print_token, maps, keys, top, events, explain):
    cli.add_command(command)
for command in (worker, forget, backup, restore, import_dumps):
    cli.add_command(command)
