"""`cache runs entities`: lists and deletes entities by their stored names, so it needs no class."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cache.cli.options import json_option
from cache.cli.outcome import NOT_FOUND, USAGE, fail, say, say_json, warn
from cache.cli.runs import app_option, on_app

if TYPE_CHECKING:
    from cache.durable import App


@click.command()
@click.argument("action", type=click.Choice(("list", "delete")), default="list")
@click.argument("names", nargs=-1)
@click.option(
    "--prefix", default="", help="List only names that begin with this, such as Account/."
)
@click.option("--after", default="", help="List only names that follow this one.")
@click.option("--limit", default=100, show_default=True, type=click.IntRange(1, 10_000))
@json_option
@app_option
def entities(
    action: str,
    names: tuple[str, ...],
    *,
    prefix: str,
    after: str,
    limit: int,
    as_json: bool,
    app: App,
) -> None:
    """List the stored entities, or delete the state of those with NAMES such as Account/ada."""
    from cache.database.jobs.queries import FindEntities

    if action == "delete":
        if not names or prefix or after or not all("/" in name[1:-1] for name in names):
            fail("delete takes only whole names, such as Account/ada", USAGE)
        return _delete(app, names)
    if names:
        fail(f"list takes no names; write --prefix {names[0]}", USAGE)
    found = on_app(app, lambda: app._session.running().call(FindEntities(prefix, after, limit + 1)))
    if as_json:
        say_json(found[:limit])
    else:
        say(*found[:limit])
    if len(found) > limit:
        warn(f"there are more; continue with --after {found[limit - 1]}")
    return None


def _delete(app: App, names: tuple[str, ...]) -> None:
    from cache.durable import Entities, Entity
    from cache.durable.catalog import EntitySpec

    async def delete() -> list[str]:
        """Return the names that had no state."""
        missing = []
        for name in names:
            kind, _, entity_id = name.partition("/")
            if not await Entities(EntitySpec(Entity, kind), app._session, {}).delete(entity_id):
                missing.append(name)
        return missing

    missing = on_app(app, delete)
    for name in missing:
        warn(f"no entity has the name {name}")
    count = len(names) - len(missing)
    say(f"{count:,} {'entity' if count == 1 else 'entities'} deleted")
    if missing:
        raise SystemExit(NOT_FOUND)
