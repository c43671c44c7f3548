"""`cache worker`: executes the durable work of an application in processes of its own."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from cache.cli.options import typed
from cache.cli.outcome import exit_code, fail
from cache.errors import CacheError
from cache.values.options import MEMORY


@click.command()
@click.argument("target", metavar="MODULE:NAME")
@click.option(
    "--queue",
    "-Q",
    "queues",
    multiple=True,
    metavar="NAME,…",
    help="Serve only these queues. The tasks without one are in `default`.  [default: all]",
)
@click.option("--tags", multiple=True, metavar="TAG,…", help="Tags for on=Workers(tags=…).")
@click.option(
    "--processes",
    type=click.IntRange(min=1),
    help="Worker processes.  [default: one for each processor]",
)
@click.option(
    "--threads",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Blocking tasks that each process executes at once.",
)
@click.option(
    "--memory-max",
    metavar="SIZE",
    type=typed(MEMORY),
    help="Resident memory above which a process is replaced, such as 512MiB.  [default: no limit]",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    show_default=True,
)
def worker(
    target: str,
    queues: tuple[str, ...],
    tags: tuple[str, ...],
    processes: int | None,
    threads: int,
    memory_max: int | None,
    log_level: str,
) -> None:
    """Execute the tasks of an App or a SyncApp, such as shop.jobs:app.

    A task that exceeds its timeout is ended with its process, once the other tasks there have
    finished. SIGTERM or Ctrl-C lets
    running tasks finish, and a second one stops at once.
    """
    from cache.durable.supervisor.messages import WorkerSettings, names_in
    from cache.durable.supervisor.supervisor import supervise
    from cache.runtime.system.machine import processor_count

    sys.path.insert(0, str(Path.cwd()))
    settings = WorkerSettings(
        loader="cache.durable.supervisor.loading:import_app",
        arguments=[target],
        processes=processes or processor_count(),
        threads=threads,
        memory_bytes_max=memory_max,
        log_level=log_level,
        queues=names_in(queues),
        tags=names_in(tags),
    )
    try:
        raise SystemExit(supervise(settings))
    except CacheError as error:
        fail(str(error), exit_code(error))
