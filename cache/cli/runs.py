"""`cache runs` and `cache check`: inspect and steer the durable work of this host."""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from cache.cli.options import json_option, siblings_url
from cache.cli.outcome import NOT_FOUND, USAGE, fail, run, say, say_json, warn
from cache.cli.tables import duration, local_time, table
from cache.errors import ConfigError

if TYPE_CHECKING:
    from cache.durable import App, Run, RunStatus
    from cache.durable.reports import Report

STATES: Final = ("waiting", "running", "changed", "done", "failed", "cancelled")
ERROR_LENGTH_MAX: Final = 80


def load_app(_: object, __: object, name: str) -> App:
    """Return the app that `module:attribute` names, or one without tasks for a URL."""
    from cache.background import IS_INSPECTED
    from cache.durable import App, SyncApp

    if "://" in name:
        try:
            return App(name)
        except ConfigError as error:
            fail(str(error), USAGE)
    module, _, attribute = name.partition(":")
    sys.path.insert(0, "")
    # The other commands take a bare name for the siblings.
    url = "the app's URL" if ":" in name else f"a URL such as cluster://siblings/{name}"
    if module.startswith(".") or "/" in module:
        fail(f"{module} is a path; write MODULE:NAME, such as shop.jobs:app", USAGE)
    previous = IS_INSPECTED.set(True)
    try:
        app = getattr(importlib.import_module(module), attribute or "app", None)
    except (ImportError, ValueError) as error:
        remedy = f"run this in the application's folder, or write {url}"
        fail(f"cannot import {module}: {error}; {remedy}", USAGE)
    except Exception as error:
        if type(error).__name__ not in ("ImproperlyConfigured", "AppRegistryNotReady"):
            raise  # The traceback shows the faulty line of the application.
        remedy = "name the module that sets Django up, such as shop.wsgi:jobs"
        fail(f"cannot import {module}: {str(error).rstrip('.')}; {remedy}", USAGE)
    finally:
        IS_INSPECTED.reset(previous)
    if isinstance(app, SyncApp):
        app = app.app
    if not isinstance(app, App):
        fail(f"{name} is not an App of cache.durable; write MODULE:NAME, or {url}", USAGE)
    SyncApp(app).close()  # A `submit` during the import has started it.
    return app


def _chosen_app(context: click.Context, option: click.Parameter, name: str | None) -> App:
    """Return the app of this option, else that of `cache --app NAME runs`, else that of CACHE_APP."""
    before = context.find_root().params
    is_typed = context.get_parameter_source("app") is click.core.ParameterSource.COMMANDLINE
    if before.get("app") and not is_typed:
        name = siblings_url(before["app"], before["directory"])
    if name is None:
        raise click.MissingParameter(ctx=context, param=option)
    return load_app(context, option, name)


app_option = click.option(
    "--app",
    envvar="CACHE_APP",
    show_envvar=True,
    metavar="URL|MODULE:NAME",
    callback=_chosen_app,
    help="The application, such as cluster://siblings/shop or shop.jobs:app.",
)


@click.group()
def runs() -> None:
    """Inspect and steer the runs of tasks. Only work in a Raft group needs running workers."""


@runs.command("list")
@click.option("--state", type=click.Choice(STATES), help="Show only runs in this state.")
@click.option("--task", help="Show only runs of this task.")
@click.option("--limit", default=50, show_default=True, type=click.IntRange(min=1))
@json_option
@app_option
def list_(*, state: str | None, task: str | None, limit: int, as_json: bool, app: App) -> None:
    """Show the latest runs, and the number of runs in each state."""
    report = _report(app)
    found = report.runs(state=state, task=task)
    if as_json:
        _say_records({"counts": report.counts(), "runs": found[-limit:]})
        return
    rows = [
        (one.id, one.task, one.state, local_time(one.submitted), _detail(one))
        for one in found[-limit:]
    ]
    say(*table(("id", "task", "state", "submitted", ""), rows))
    counts = (f"{sum(one.state == name for one in found):,} {name}" for name in STATES)
    say(", ".join(one for one in counts if not one.startswith("0 ")) or "no runs")


@runs.command()
@click.argument("run_id")
@json_option
@app_option
def show(run_id: str, *, as_json: bool, app: App) -> None:
    """Show one run, with its steps as a timeline."""
    report = _report(app)
    if (status := report.run(run_id)) is None:
        fail(f"no run has the id {run_id}; finished runs are removed after a while", NOT_FOUND)
    steps, trace = report.steps(run_id), report.traceback(run_id)
    if as_json:
        _say_records({"run": status, "steps": steps, "traceback": trace})
        return
    detail = _detail(status, None)
    say(f"{status.id}  {status.task}  {status.state}  {detail}".rstrip())
    say(f"submitted {local_time(status.submitted)}, last worker {status.member or 'none'}")
    rows = []
    for step in steps:
        name = "  " * step.place.count("/") + step.name
        for attempt in step.attempts:
            took, outcome = duration(attempt.ended - attempt.started), attempt.error or "done"
            rows.append((step.place, name, local_time(attempt.started), took, outcome))
        if step.state == "waiting" or not step.attempts:
            until = "" if step.until is None else f" until {local_time(step.until)}"
            rows.append(
                (step.place, name, "", "", "" if step.kind == "gather" else f"waits{until}")
            )
    say(*table(("step", "name", "started", "took", ""), rows))
    if trace and status.state != "done":
        say(*trace.split("\n"))


@runs.command()
@json_option
@app_option
def schedules(*, as_json: bool, app: App) -> None:
    """Show the cron schedules and the singletons."""
    report = _report(app)
    crons, singletons = report.schedules(), report.singletons()
    if as_json:
        _say_records({"schedules": crons, "singletons": singletons})
        return
    due = [
        (
            one.name,
            f"{one.when} {one.zone}",
            local_time(one.next) or "removed",
            "" if one.last is None else f"{one.last.state} {local_time(one.last.submitted)}",
            str(one.missed),
        )
        for one in crons
    ]
    say(*table(("schedule", "when", "next", "last", "missed"), due))
    rows = [(one.name, one.member, local_time(one.since), one.error or "") for one in singletons]
    say(*table(("singleton", "worker", "since", "last error"), rows))
    if not crons and not singletons:
        say("no schedules or singletons")


@runs.command()
@click.argument("run_ids", nargs=-1)
@click.option("--failed", "task", metavar="TASK", help="Retry all failed runs of this task.")
@app_option
def retry(run_ids: tuple[str, ...], *, task: str | None, app: App) -> None:
    """Continue failed runs. They keep their successful steps."""
    if bool(run_ids) == (task is not None):
        fail("name either runs, or a task with --failed", USAGE)
    if task is not None:
        run_ids = tuple(one.id for one in _report(app).runs(state="failed", task=task))
    reason = "has not failed, or is a step, which only its workflow can retry"
    _change(app, run_ids, lambda one: one.retry(), "retried", reason)


@runs.command()
@click.argument("run_ids", nargs=-1, required=True)
@app_option
def cancel(run_ids: tuple[str, ...], *, app: App) -> None:
    """Cancel runs."""
    _change(app, run_ids, lambda one: one.cancel(), "cancelled", "has already ended")


@runs.command()
@click.argument("run_id")
@click.argument("name")
@click.argument("value", default="null")
@app_option
def send(run_id: str, name: str, value: str, *, app: App) -> None:
    """Send a signal to a run. VALUE is JSON."""
    try:
        decoded = json.loads(value)
    except ValueError:
        fail(f"{value} is not JSON; write text as '\"{value}\"'", USAGE)
    _change(app, [run_id], lambda one: one.send(name, decoded), "signalled", "has already ended")


@runs.command()
@app_option
def salvage(*, app: App) -> None:
    """Continue without the damaged parts of the journal. Stop all workers first.

    Runs may be lost or repeated, and entities may go back to an earlier state. The old files are kept.
    """
    skipped = run(app.salvage())
    say(*[f"skipped {one}" for one in skipped] or ["nothing was damaged"])


@click.command()
@click.argument("app", metavar="MODULE:NAME", callback=load_app)
@json_option
def check(app: App, *, as_json: bool) -> None:
    """Replay this host's unfinished and failed runs against new code, before a deploy.

    No step is executed. Exits with 1 if a run would have to wait for other code.
    """
    differences = run(app.check())
    if as_json:
        _say_records(differences)
    else:
        lines = [
            f"{one.run}  {one.task}: {one.text}" if one.run else one.text for one in differences
        ]
        say(*lines or ["the code can continue all unfinished runs"])
    if differences:
        raise SystemExit(NOT_FOUND)


def _report(app: App) -> Report:
    report = run(app.report())
    for text in report.unreadable:
        warn(text)
    return report


def _change(
    app: App,
    run_ids: Sequence[str],
    change: Callable[[Run[Any]], Awaitable[bool]],  # Any: the result is not read
    done: str,
    otherwise: str,
) -> None:
    """Apply `change` to each run. Exit with 1 if one is unknown, or was not changed."""
    from cache.durable import UnknownRunError

    async def change_all() -> int:
        count = 0
        await app.start(worker=False, create=False)
        try:
            for run_id in run_ids:
                try:
                    if await change(app.run(run_id)):
                        count += 1
                    else:
                        warn(f"run {run_id} {otherwise}")
                except UnknownRunError as error:
                    warn(str(error))
        finally:
            await app.close()
        return count

    count = run(change_all())
    say(f"{count:,} {'run' if count == 1 else 'runs'} {done}")
    if count < len(run_ids):
        raise SystemExit(NOT_FOUND)


def _detail(status: RunStatus, length_max: int | None = ERROR_LENGTH_MAX) -> str:
    from cache.durable.reports import WAITS

    error = " ".join((status.error or "").split())[:length_max]
    if status.why is None:
        return error
    signals = f" ({', '.join(status.signals)})" if status.signals else ""
    until = "" if status.until is None else f" until {local_time(status.until)}"
    return f"{WAITS[status.why]}{signals}{until}  {error}".rstrip()


def _say_records(value: object) -> None:
    import msgspec

    say_json(msgspec.to_builtins(value))
