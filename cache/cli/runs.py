"""`cache runs` and `cache check`: inspect and steer the runs of an application."""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click

from cache.cli.options import json_option, work_url
from cache.cli.outcome import NOT_FOUND, USAGE, fail, run, say, say_json, warn
from cache.cli.tables import duration, local_time, table
from cache.errors import ConfigError, UnknownRunError
from cache.values.durations import BLANKS, parse_ttl

if TYPE_CHECKING:
    from cache.durable import App, RunStatus, StepStatus

# Any: the values of options, in this whole module.

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

STATES: Final = ("waiting", "running", "changed", "done", "failed", "cancelled")
ERROR_LENGTH_MAX: Final = 80
VALUE_LENGTH_MAX: Final = 500


class RunAction(NamedTuple):
    """A method of `Run` and `Runs`, and the words for its outcomes."""

    method: str
    done: str
    otherwise: str
    states: tuple[str | None, ...] = (None,)
    """The states that a bulk change searches. Unfinished runs could slip between two searches."""
    options: Mapping[str, bool] = {}


CANCEL: Final = RunAction("cancel", "cancelled", "has already ended")
SEND: Final = RunAction("send", "signalled", "has already ended")
PURGE: Final = RunAction("purge", "purged", "is not finished", ("done", "failed", "cancelled"))
RETRY: Final = RunAction(
    "retry",
    "retried",
    "has not failed, or is a step, which only its workflow can retry",
    ("changed", "failed"),
)


def load_app(_: object, __: object, name: str) -> App:
    """Return the app that `module:attribute` names, or one without tasks for a URL."""
    from cache.durable import App, SyncApp
    from cache.runtime.background import IS_INSPECTED

    name = name.strip(BLANKS)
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
        if (django := sys.modules.get("django.apps")) is not None and django.apps.ready:
            importlib.import_module("django.utils.module_loading").autodiscover_modules("tasks")
    except ConfigError as error:  # It names its own remedy.
        fail(f"cannot import {module}: {error}", USAGE)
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
    app._bridge.close()  # A `submit` during the import has started it.
    return app


def _chosen_app(context: click.Context, option: click.Parameter, name: str | None) -> App:
    """Return the app of this option, else that of `cache --app NAME runs`, else that of CACHE_APP."""
    before = context.find_root().params
    is_typed = context.get_parameter_source("app") is click.core.ParameterSource.COMMANDLINE
    if before.get("app") and not is_typed:
        if (name := work_url(before["app"], before["directory"])) is None:
            remedy = "name its jobs as in `cache runs list --app URL`, with the URL's peers"
            fail(f"{before['app']} runs on several hosts; {remedy}", USAGE)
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


def _instant(_: object, __: object, text: str | None) -> float | None:
    """Return the Unix seconds of a date, or of a duration before now."""
    if text is None:
        return None
    with suppress(ValueError, OverflowError):
        return datetime.fromisoformat(text).timestamp()
    with suppress(ValueError):
        # A bare number could be a year or Unix seconds just as well.
        if text[-1:].isalpha() and (ago := parse_ttl(text)) is not None:
            return time.time() - ago
    raise click.BadParameter(
        f"write a time such as 2027-01-31T09:00, or an age such as 2h, not {text!r}"
    )


def condition_options(command: F) -> F:
    """Add the options that select runs. Their names are those of `App.runs`."""
    when: dict[str, Any] = {"metavar": "TIME", "callback": _instant}
    for option in (
        click.option("--until", **when, help="Only runs that were submitted before this time."),
        click.option(
            "--since", **when, help="Only runs since a time such as 2027-01-31T09:00, or 2h."
        ),
        click.option("--key", help="Only runs whose key or id begins with this."),
        click.option("--state", type=click.Choice(STATES), help="Only runs in this state."),
        click.option("--task", help="Only runs of this task."),
    ):
        command = option(command)
    return command


def selection_options(command: F) -> F:
    """Add the ways to name the runs of a change: ids, conditions, or `--all`."""
    every = click.option("--all", "is_all", is_flag=True, help="All runs, without any condition.")
    return click.argument("run_ids", nargs=-1)(condition_options(every(app_option(command))))


def on_app(app: App, work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `work` while the app runs, but not as a worker. No database is created."""
    if app._session.location.identity() is None:
        fail(
            "local:// keeps its runs inside each process, so there is no such application here",
            USAGE,
        )

    async def visit() -> T:
        await app.start(worker=False, create=False)
        try:
            return await work()
        finally:
            await app.close()

    return run(visit())


@click.group()
def runs() -> None:
    """Inspect and steer the runs of tasks. Only work in a Raft group needs running workers."""


@runs.command("list")
@condition_options
@click.option("--limit", default=50, show_default=True, type=click.IntRange(min=1))
@json_option
@app_option
def list_(*, limit: int, as_json: bool, app: App, **given: Any) -> None:
    """Show the latest runs, and the number of runs in each state."""
    from cache.database.jobs.queries import PAGE_MAX

    async def read() -> tuple[list[RunStatus], dict[str, dict[str, int]]]:
        selected, found = app.runs(**given), list["RunStatus"]()
        while (size := min(limit + 1 - len(found), PAGE_MAX)) and (
            page := await selected.list(size, before=found[-1].number if found else None)
        ):
            found += page
        return found, await app.counts()

    found, counts = on_app(app, read)
    shown = found[:limit][::-1]
    if as_json:
        say_records({"counts": counts, "runs": shown})
        return
    rows = [(one.id, one.task, one.state, local_time(one.submitted), _detail(one)) for one in shown]
    say(*table(("id", "task", "state", "submitted", ""), rows))
    totals = Counter[str]()
    if any(given[name] is not None for name in ("key", "since", "until")):
        totals.update(one.state for one in shown)
        more = "; raise --limit to see older ones" * (len(found) > limit)
    else:
        for task in counts.keys() if given["task"] is None else counts.keys() & {given["task"]}:
            totals.update(counts[task])
        is_known = given["task"] in (None, *counts)
        more = "" if is_known else f"; the tasks with runs are {', '.join(counts) or 'none'}"
    states = [one for one in STATES if totals[one] and given["state"] in (None, one)]
    say((", ".join(f"{totals[one]:,} {one}" for one in states) or "no runs") + more)


@runs.command()
@click.argument("run_id")
@json_option
@app_option
def show(run_id: str, *, as_json: bool, app: App) -> None:
    """Show one run, with its arguments, its result, its attempts and its steps."""

    async def read() -> tuple[RunStatus, list[StepStatus]] | None:
        with suppress(UnknownRunError):
            return await app.run(run_id).status(), await app.steps(run_id)
        return None

    if (found := on_app(app, read)) is None:
        fail(f"no run has the id {run_id}; finished runs are removed after a while", NOT_FOUND)
    status, steps = found
    if as_json:
        arguments = status.arguments and {
            name: _for_json(it) for name, it in status.arguments.items()
        }
        status = replace(status, arguments=arguments, result=_for_json(status.result))
        say_records({"run": status, "steps": steps, "traceback": status.traceback or ""})
        return
    say(f"{status.id}  {status.task}  {status.state}  {_detail(status, None)}".rstrip())
    say(f"submitted {local_time(status.submitted)}, last worker {status.member or 'none'}")
    say(*(f"argument {name} = {_brief(value)}" for name, value in (status.arguments or {}).items()))
    if status.state == "done":
        say(f"result {_brief(status.result)}")
    tries = [
        (
            local_time(one.started),
            duration(one.ended - one.started),
            one.member,
            one.error or "done",
        )
        for one in status.attempts
    ]
    say(*table(("attempt", "took", "worker", ""), tries))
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
    if status.traceback:
        say(*status.traceback.split("\n"))


@runs.command()
@click.option("--failed", metavar="TASK", help="The same as --state failed --task TASK.")
@click.option(
    "--accept-changes",
    is_flag=True,
    help="Keep the recorded steps even if the code now gives them other arguments.",
)
@selection_options
def retry(*, failed: str | None, accept_changes: bool, **given: Any) -> None:
    """Continue failed runs, by their ids or by conditions. They keep their successful steps."""
    if failed is not None:
        if given["task"] is not None or given["state"] is not None:
            fail("--failed TASK stands for --state and --task; leave those out", USAGE)
        given |= {"task": failed, "state": "failed"}
    _change_selected(RETRY._replace(options={"accept_changes": accept_changes}), **given)


@runs.command()
@selection_options
def cancel(**given: Any) -> None:
    """Cancel unfinished runs, by their ids or by conditions."""
    _change_selected(CANCEL, **given)


@runs.command()
@selection_options
def purge(**given: Any) -> None:
    """Remove finished runs now, by their ids or by conditions. Their keys can then run again."""
    _change_selected(PURGE, **given)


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
    _change_each(app, [run_id], SEND, name, decoded)


@runs.command()
@app_option
def salvage(*, app: App) -> None:
    """Continue without the damaged parts of a host's file. Stop all workers first.

    Runs may be lost or repeated, and entities may go back to an earlier state. The old files are kept.
    """
    skipped = run(app.salvage())
    say(*[f"skipped {one}" for one in skipped] or ["nothing was damaged"])


@click.command()
@click.argument("app", metavar="MODULE:NAME", callback=load_app)
@json_option
def check(app: App, *, as_json: bool) -> None:
    """Replay the unfinished and failed runs against new code, before a deploy.

    No step is executed. Exits with 1 if a run would have to wait for other code, if two tasks share a
    name, or if no class can read a stored entity.
    """
    differences = run(app.check())
    if as_json:
        say_records(differences)
    else:
        lines = [
            f"{one.run}  {one.task}: {one.text}" if one.run else one.text for one in differences
        ]
        say(*lines or ["the code can continue all unfinished runs"])
    if differences:
        raise SystemExit(NOT_FOUND)


def _brief(value: object) -> str:
    text = repr(value)
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[:VALUE_LENGTH_MAX]}… (--json has all)"


def _for_json(value: object) -> object:
    """Return a value as JSON has it, or else its `repr`."""
    import msgspec

    try:
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=repr))
    except (TypeError, ValueError):
        return repr(value)


def say_records(value: object) -> None:
    """Print dataclasses as JSON."""
    import msgspec

    say_json(msgspec.to_builtins(value))


def _change_selected(
    change: RunAction, *, run_ids: Sequence[str], is_all: bool, app: App, **given: Any
) -> None:
    has_condition = any(value is not None for value in given.values())
    if bool(run_ids) + has_condition + is_all != 1:
        fail("name either runs, or conditions such as --task and --state, or --all", USAGE)
    if run_ids:
        return _change_each(app, run_ids, change)

    async def change_all() -> int:
        states: Sequence[Any] = [given["state"]] if given["state"] else change.states
        selections = [app.runs(**given | {"state": state}, all=is_all) for state in states]
        return sum([await getattr(one, change.method)(**change.options) for one in selections])

    return _say_count(on_app(app, change_all), change)


def _change_each(app: App, run_ids: Sequence[str], change: RunAction, *arguments: object) -> None:
    """Exit with 1 if a run is unknown, or was not changed."""

    async def change_all() -> int:
        count = 0
        for run_id in run_ids:
            try:
                if await getattr(app.run(run_id), change.method)(*arguments, **change.options):
                    count += 1
                else:
                    warn(f"run {run_id} {change.otherwise}")
            except UnknownRunError as error:
                warn(str(error))
        return count

    _say_count(count := on_app(app, change_all), change)
    if count < len(run_ids):
        raise SystemExit(NOT_FOUND)


def _say_count(count: int, change: RunAction) -> None:
    say(f"{count:,} {'run' if count == 1 else 'runs'} {change.done}")


def _detail(status: RunStatus, length_max: int | None = ERROR_LENGTH_MAX) -> str:
    """Return the step, the progress, the reason to wait and the error of a run, as far as it has them."""
    from cache.database.jobs.statuses import WAITS

    parts = [f"in {status.step}"] if status.step and status.state == "running" else []
    if (progress := status.progress) is not None and status.state != "done":
        total = "" if progress.total is None else f"/{progress.total:,.15g}"
        parts.append(f"{progress.done:,.15g}{total} {progress.text}".rstrip())
    if status.why is not None:
        signals = f" ({', '.join(status.signals)})" if status.signals else ""
        until = "" if status.until is None else f" until {local_time(status.until)}"
        parts.append(f"{WAITS[status.why]}{signals}{until}")
    if status.is_cleaning_up:
        parts.append("cleans up")
    error = " ".join((status.error or "").split())
    if length_max is not None and len(error) > length_max:
        error = f"{error[: length_max - 1]}…"
    return "  ".join([*parts, error]).rstrip()
