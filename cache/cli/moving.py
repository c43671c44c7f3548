"""`cache runs move`: moves the durable work of an application to another store."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cache.cli.outcome import run, say
from cache.cli.runs import load_app

if TYPE_CHECKING:
    from cache.durable import App


@click.command()
@click.option(
    "--from",
    "source",
    required=True,
    metavar="URL|MODULE:NAME",
    callback=load_app,
    help="The store that has the work.",
)
@click.option(
    "--to",
    "target",
    required=True,
    metavar="URL|MODULE:NAME",
    callback=load_app,
    help="A store without work. Name the source again to give up an interrupted move.",
)
def move(*, source: App, target: App) -> None:
    """Move all runs, keys, entities and schedules to another store. Stop all workers first.

    The source refuses work afterwards. If the command is interrupted, repeat it.
    """
    moved = run(source.move_to(target))
    say(f"moved runs: {moved.runs:,}, entities: {moved.entities:,}, schedules: {moved.schedules:,}")
