"""`cache runs schedules`: lists the schedules and singletons, and pauses, resumes and removes schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from cache.cli.options import json_option
from cache.cli.outcome import NOT_FOUND, USAGE, fail, say
from cache.cli.runs import app_option, on_app, say_records
from cache.cli.tables import local_time, table

if TYPE_CHECKING:
    from cache.durable import App, ScheduleStatus, SingletonStatus

DONE: Final = {"pause": "paused", "resume": "resumed", "remove": "removed"}


@click.command()
@click.argument("action", type=click.Choice(("list", *DONE)), default="list")
@click.argument("name", required=False)
@json_option
@app_option
def schedules(action: str, name: str | None, *, as_json: bool, app: App) -> None:
    """Show the schedules and the singletons, or pause, resume or remove the schedule NAME.

    A pause outlasts deploys. A schedule that the code declares cannot be removed.
    """
    if (action == "list") != (name is None):
        fail("list takes no name, and pause, resume and remove need that of a schedule", USAGE)
    if name is None:
        _show(app, as_json=as_json)
    elif on_app(app, lambda: getattr(app.schedules, action)(name)):
        say(f"schedule {name} {DONE[action]}")
    else:
        fail(f"no schedule has the name {name}; `cache runs schedules` lists them", NOT_FOUND)


def _show(app: App, *, as_json: bool) -> None:
    from cache.database.jobs.queries import ReadDuties
    from cache.database.jobs.statuses import SingletonStatus

    async def read() -> tuple[list[ScheduleStatus], list[SingletonStatus]]:
        duties = await app._session.running().call(ReadDuties())
        return await app.schedules.list(), [
            SingletonStatus(name=name, member=member, since=since, error=error)
            for name, member, since, error in duties.singletons
        ]

    crons, singletons = on_app(app, read)
    if as_json:
        say_records({"schedules": crons, "singletons": singletons})
        return
    due = [
        (
            one.name,
            f"{one.when} {one.zone}",
            "paused" if one.is_paused else local_time(one.next) or "removed",
            f"{one.last.state if one.last else ''} {local_time(one.last_at)}".strip(),
            str(one.missed),
        )
        for one in crons
    ]
    say(*table(("schedule", "when", "next", "last", "missed"), due))
    rows = [(one.name, one.member, local_time(one.since), one.error or "") for one in singletons]
    say(*table(("singleton", "worker", "since", "last error"), rows))
    if not crons and not singletons:
        say("no schedules or singletons")
