"""`cache import-dumps`: brings the entries that several hosts of release 0.1 have left into a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cache.cli.options import WAIT, Target, target_options
from cache.cli.outcome import NOT_FOUND, REJECTED, USAGE, fail, say
from cache.cli.requests import call_member
from cache.errors import ConfigError

if TYPE_CHECKING:
    from cache.cluster.client.client import ClusterClient

# Any: a member and its status, and the paths of `TlsConfig`.


@click.command("import-dumps")
@click.argument(
    "folders",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
)
@click.option(
    "--hosts",
    type=click.Choice(["all", "some"]),
    help="Whether the folders have the dumps of all hosts. With some, entries that a missing host"
    " may have replaced are left out.",
)
@click.option(
    "--lifetime", type=WAIT, default="1d", show_default=True, help="Older dumps are not read."
)
@click.option(
    "--again", is_flag=True, help="Repeat an interrupted import; the application has not run since."
)
@target_options
def import_dumps(
    folders: tuple[Path, ...], hosts: str | None, lifetime: float, *, again: bool, target: Target
) -> None:
    """Write the dumps of release 0.1 in FOLDERS into a cluster, before its application starts.

    The highest version of each key wins. The dumps stay as they are.
    """
    from cache.upgrades.dumps import into_cluster
    from cache.upgrades.dumps.folders import find_member_dumps, missing_dumps
    from cache.upgrades.dumps.records import header_of, is_torn

    paths = [path for one in folders for path in find_member_dumps(str(one), target.cluster_name)]
    if not paths:
        text = f"no dump of the cluster {target.cluster_name!r} that belongs to this user"
        remedy = "name the folders that have the files themselves, or see --cluster-name"
        fail(f"{text} is in {', '.join(map(str, folders))}; {remedy}", NOT_FOUND)
    if hosts != "some" and (torn := [str(path) for path in paths if is_torn(path)]):
        text = f"{', '.join(torn)}: cut short or damaged; copy the dumps again"
        fail(f"{text}, or pass --hosts some to import what is left", REJECTED)
    if hosts is None and (missing := missing_dumps(paths)):
        fail(
            f"the dumps of {', '.join(missing)} are missing; add their folders, or pass --hosts some."
            " Only the last worker of a host wrote one, so pass --hosts all if no host is missing",
            USAGE,
        )
    if (
        age := max((one.age() for one in filter(None, map(header_of, paths))), default=0)
    ) > lifetime:
        text = f"a dump is {age:,.0f} s old, so its entries may be outdated"
        fail(f"{text}; remove it, or pass a longer --lifetime", REJECTED)

    async def write(_: Any) -> int:
        async with _client_of(target) as client:
            routes = client.backend.routes
            assert routes is not None, "the client has connected"
            for address in () if again else routes.members.values():
                _require_empty(await client.member(address).inspect("status"))
            count = len(routes.owners)
            return await into_cluster.import_dumps(
                client.backend, count, paths, lifetime, is_whole=hosts != "some"
            )

    say(f"imported {call_member(target, write):,} items from {len(paths)} dumps")


def _client_of(target: Target) -> ClusterClient:
    from cache.cluster.client.client import ClusterClient
    from cache.cluster.config import TlsConfig

    if not (seeds := target.find()):
        raise ConfigError(f"{target.name} has no peers, so it imports its dumps at its first start")
    paths: Any = target.tls
    return ClusterClient(
        seeds,
        cluster_name=target.cluster_name,
        secret=target.secret,
        tls=paths and TlsConfig(**paths),
        operation_timeout=target.timeout,
    )


def _require_empty(status: Any) -> None:
    if status["entries"]:
        raise ConfigError(
            "the cluster has entries, so the dumps could bring back values that were replaced or"
            " deleted; import into an empty one, or pass --again after an interrupted import"
        )
