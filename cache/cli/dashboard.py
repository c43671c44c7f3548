"""`cache dashboard` serves a dashboard, and `cache token` prints the token for that of a member."""

from __future__ import annotations

import click

from cache.cli.options import Target, target_options, typed, work_url
from cache.cli.outcome import run, say
from cache.cli.runs import load_app
from cache.values.options import ADDRESS, SECRET


@click.command()
@click.option(
    "--work",
    metavar="URL|MODULE:NAME",
    help="The durable work, as `cache runs --app` takes it.  [default: that of --app on this host]",
)
@click.option(
    "--http",
    "bind",
    type=typed(ADDRESS),
    default="127.0.0.1:7480",
    show_default=True,
    metavar="HOST:PORT",
    help="Where to serve.",
)
@click.option(
    "--http-token",
    "token",
    type=typed(SECRET),
    envvar="CACHE_HTTP_TOKEN",
    help="Token for the pages.  [env: CACHE_HTTP_TOKEN; default: random]",
)
@click.option(
    "--show-values",
    "shows_values",
    is_flag=True,
    help="Show the values of entries, and the arguments and results of runs.",
)
@target_options
def dashboard(
    *,
    work: str | None,
    bind: str,
    token: str | None,
    shows_values: bool,
    target: Target,
) -> None:
    """Serve the dashboard until Ctrl-C, and print its address. It outlasts restarts of the workers."""
    import secrets

    from cache.cli.dashboard_server import serve
    from cache.durable.visits import VisitedWork
    from cache.urls import cluster_config

    target.stay_unlisted()
    jobs = None
    if work:
        jobs = VisitedWork(load_app(None, None, work), shows_values=shows_values)
    elif url := target.app and work_url(target.app, target.directory):
        jobs = VisitedWork.on_host(cluster_config(url), shows_values=shows_values)
    # A given token is not printed, because the output may go to a log.
    fragment = "" if token else f"#token={(token := secrets.token_urlsafe(18))}"
    run(
        serve(
            target, work=jobs, bind=bind, token=token, fragment=fragment, shows_values=shows_values
        )
    )


@click.command("token")
def print_token() -> None:
    """Print this user's token for the dashboard of a member that has no --http-token."""
    from cache.cluster.net.credentials import user_token

    async def show() -> None:
        say(user_token())

    run(show())
