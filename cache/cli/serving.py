"""`cache node`: runs a member as a process of its own."""

from __future__ import annotations

import glob
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, quote, urlencode

import click

from cache.cli.logs import start_log
from cache.cli.options import DEFAULT_AT, tls_options, ttl_value, typed
from cache.cli.outcome import INTERRUPTED, exit_code, fail
from cache.errors import CacheError, ConfigError
from cache.runtime.logs import GuardedLogger
from cache.values.options import ADDRESS, split_url

if TYPE_CHECKING:
    from cache.cluster.config import ClusterConfig

logger = GuardedLogger(__name__)

URL_NAMES: Final = {
    "memory": "limits.memory_bytes_max",
    "expected_size": "consistent.expected_size",
}
"""The options whose name in a URL differs from that of their parameter."""

TLS_PARAMETERS: Final = {"tls.certificate": "tls_cert", "tls.key": "tls_key", "tls.ca": "tls_ca"}


class _Setting(click.Option):
    """An option whose help shows the default of its setting. That is loaded only for this help."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        from cache.cluster.config import ClusterConfig

        record, name = super().get_help_record(ctx), str(self.name)
        default = attrgetter(URL_NAMES.get(name, name))(ClusterConfig())
        return record and (record[0], f"{record[1]}  [default: {default}]")


def _map_ttls(_: object, __: object, texts: tuple[str, ...]) -> dict[str, Any]:
    """Parse NAME=TTL options into the results of `ttl_value`, by map name."""
    ttls: dict[str, Any] = {}
    for text in texts:
        name, separator, ttl = text.partition("=")
        if not separator or not name or not ttl:
            raise click.BadParameter(f"{text!r} is not NAME=TTL, for example users=5m")
        ttls[name.strip()] = ttl_value(ttl)
    return ttls


def _discovery(_: object, __: object, text: str | None) -> dict[str, str]:
    """Parse KIND:PLACE into the options of a URL."""
    if text is None:
        return {}
    kind, _, place = text.partition(":")
    main = {"dns": "name", "etcd": "endpoints", "file": "path"}.get(kind)
    if main is None or not place:
        raise click.BadParameter("write dns:NAME:PORT, dns:SRV_NAME, etcd:URL,URL or file:PATH")
    if kind == "dns" and ":" in place:
        name, _, port = place.rpartition(":")
        return {"discovery": kind, "dns.name": name, "dns.port": port}
    return {"discovery": kind, f"{kind}.{main}": place}


@click.command()
@click.option(
    "--url",
    envvar="CACHE_URL",
    metavar="URL",
    help="Any settings, as cluster://HOST:PORT/MAP?…; options override it.  [env: CACHE_URL]",
)
@click.option(
    "--bind",
    type=typed(ADDRESS),
    metavar="HOST:PORT",
    help=f"Where to listen, packets and streams alike; port 0 picks a free one.  [default: {DEFAULT_AT}]",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    metavar="HOST:PORT",
    help="A member to join through; may be repeated.",
)
@click.option(
    "--discovery",
    metavar="KIND:PLACE",
    callback=_discovery,
    help="Where to look up members: dns:NAME:PORT, dns:SRV_NAME, etcd:URL,URL or file:PATH.",
)
@click.option(
    "--min-members",
    type=int,
    metavar="MEMBERS",
    help="Members needed before /readyz and `cache ready` succeed.",
    cls=_Setting,
)
@click.option(
    "--memory",
    metavar="SIZE",
    help="Memory for entries, such as 512MiB; above it, some are evicted.  [default: a quarter of RAM]",
)
@click.option(
    "--advertise", metavar="HOST:PORT", help="Where others reach this node, if not at --bind."
)
@click.option("--name", help="Name of this member, unique in the cluster.  [default: random]")
@click.option("--cluster-name", help="Members of another cluster are rejected.", cls=_Setting)
@click.option(
    "--secret",
    envvar="CACHE_SECRET",
    help="Shared secret of the members; better in the environment.  [env: CACHE_SECRET]",
)
@click.option(
    "--accept-secret",
    envvar="CACHE_ACCEPT_SECRET",
    help="A second secret to accept during a rotation.  [env: CACHE_ACCEPT_SECRET]",
)
@tls_options
@click.option(
    "--allow-insecure-bind",
    is_flag=True,
    default=None,
    help="Allow a non-loopback address without a secret.",
)
@click.option(
    "--resp-bind",
    metavar="HOST:PORT",
    help="Serve Redis clients there, for example 127.0.0.1:6379.  [default: off]",
)
@click.option(
    "--resp-password",
    envvar="CACHE_RESP_PASSWORD",
    help="Password of Redis clients, or none; better in the environment.  [env: CACHE_RESP_PASSWORD]",
)
@click.option(
    "--http",
    "http_bind",
    metavar="HOST:PORT",
    help="Serve probes, metrics and the dashboard there, for example 127.0.0.1:7480.  [default: off]",
)
@click.option(
    "--http-token",
    envvar="CACHE_HTTP_TOKEN",
    help="Token for metrics and the dashboard; better in the environment.  [env: CACHE_HTTP_TOKEN]",
)
@click.option("--replicas", "replica_count", type=int, help="Replicas of each key.", cls=_Setting)
@click.option(
    "--partitions",
    "partition_count",
    type=int,
    help="Partitions, the same on all members.",
    cls=_Setting,
)
@click.option(
    "--data-dir",
    metavar="FOLDER",
    help="Folder that keeps the entries and Raft logs across a stop of all nodes.  [default: memory]",
)
@click.option(
    "--expected-size",
    type=int,
    metavar="MEMBERS",
    help="Members that form the Raft groups, the same on all.",
    cls=_Setting,
)
@click.option(
    "--admit",
    type=click.Choice(["all", "ask"]),
    help="With ask, a new member waits for `cache approve`; the same on all.",
    cls=_Setting,
)
@click.option(
    "--admit-timeout",
    metavar="DURATION",
    help="Limit for waiting for approval.",
    cls=_Setting,
)
@click.option(
    "--write-quorum",
    type=int,
    help="The fewest replicas in sync with which a write is accepted.  [default: 1]",
)
@click.option(
    "--member-quorum",
    type=int,
    help="The fewest members that serve; 1 lets every side.  [default: most, or the half with the oldest]",
)
@click.option(
    "--leave-timeout",
    metavar="DURATION",
    help="Limit for migrating the data.",
    cls=_Setting,
)
@click.option(
    "--preset",
    type=click.Choice(["local", "lan", "wan"]),
    help="Timing for members on one machine, in one data centre, or far apart.  [default: lan]",
)
@click.option(
    "--map-ttl",
    "map_ttls",
    multiple=True,
    metavar="NAME=TTL",
    callback=_map_ttls,
    help="Default time to live of a map, the same on all members, e.g. users=5m.",
)
@click.option(
    "--setup",
    metavar="MODULE:FUNCTION",
    help="A function to call with the node before it starts, to register processors.",
)
@click.option("--zone", help="Zone of this node; replicas are spread over zones.")
@click.option("--host", help="Machine of this node; replicas are spread over machines.")
@click.option(
    "--json", "as_json", is_flag=True, help="Print the ready line and the drain result as JSON."
)
@click.option(
    "--loop",
    "loop_name",
    type=click.Choice(["auto", "uvloop", "asyncio"]),
    default="auto",
    show_default=True,
    help="Event loop; auto takes uvloop if it is installed.",
)
@click.option(
    "--log-level",
    default="info",
    show_default=True,
    type=click.Choice(["debug", "info", "warning", "error"]),
    help="Lowest level to log on stderr.",
)
@click.option(
    "--log-format",
    envvar="CACHE_LOG_FORMAT",
    default="text",
    type=click.Choice(["text", "json"]),
    help="With json, each line of output is a JSON object.  [env: CACHE_LOG_FORMAT; default: text]",
)
@click.option("--stop-at-eof", is_flag=True, hidden=True)
def node(
    *,
    url: str | None,
    map_ttls: dict[str, Any],  # Any: a time to live
    loop_name: str,
    log_level: str,
    log_format: str,
    as_json: bool,
    stop_at_eof: bool,
    **settings: Any,  # Any: as click has parsed them
) -> None:
    """Run a member until SIGTERM or SIGINT, then migrate its data and leave.

    With the URL of an application, and without --bind, it is the member of that application's workers.

    Prints one line when the member is ready. Exits with 0 if all data was migrated, else with 1.
    A second signal stops the process at once (130). A signal that interrupts the start also gives 130.
    """
    from cache.cli.process import NodeProcess

    logs_json = log_format == "json"
    start_log(log_level, as_json=logs_json)
    try:
        has_workers = bool(url) and settings["bind"] is None
        config = _config(url or f"cluster://{DEFAULT_AT}/default", settings, map_ttls)
        process = NodeProcess(
            config, has_workers=has_workers, as_json=as_json or logs_json, stop_at_eof=stop_at_eof
        )
        code = process.run(loop_name)
    except (CacheError, OSError) as error:
        code = exit_code(error)
        if not logs_json:
            fail(f"node: {error}", code)
        logger.error("node.failed: %s", error)
    except KeyboardInterrupt:
        code = INTERRUPTED
    raise SystemExit(code)


def _config(url: str, settings: dict[str, Any], map_ttls: dict[str, Any]) -> ClusterConfig:
    """Return the configuration. Times to live become policies, because a client's write uses no handle here.

    The command line overrides the URL, and the URL overrides variables such as CACHE_SECRET.
    """
    from cache.cluster.config import MapPolicy
    from cache.cluster.config.checks import check_address
    from cache.openings.cluster_urls import read_url

    parts = split_url(url)
    if parts.scheme != "cluster":
        raise ConfigError(
            f"CACHE_URL or --url is a {parts.scheme}:// URL, but a member needs cluster://HOST:PORT/MAP;"
            " pass --url= to ignore the variable"
        )
    if (bind := settings.pop("bind")) is not None:
        check_address("bind", bind)
        parts = parts._replace(netloc=bind)
    query = parse_qsl(parts.query, keep_blank_values=True)
    source_of = click.get_current_context().get_parameter_source
    for name in (_setting_of(name) for name, _ in query):
        if source_of(TLS_PARAMETERS.get(name, name)) is click.core.ParameterSource.ENVIRONMENT:
            settings[name] = None
    given = _url_options(settings)
    kept = urlencode(
        [pair for pair in query if not _is_overridden(pair[0], given)], quote_via=quote
    )
    config, name, of_map = read_url(parts._replace(query=kept), given)
    ttls = ({name: of_map["ttl"]} if "ttl" in of_map else {}) | map_ttls
    return replace(config, maps={glob.escape(one): MapPolicy(ttl=ttl) for one, ttl in ttls.items()})


def _is_overridden(option: str, given: dict[str, Any]) -> bool:
    """Return whether the command line replaces an option of the URL."""
    from cache.openings.cluster_urls import DISCOVERIES

    kind = option.partition(".")[0]
    if kind in DISCOVERIES and "discovery" in given:
        # A name without a port means SRV records, so the URL's port must not stay.
        return kind != given["discovery"] or option in given or option == "dns.port"
    return _setting_of(option) in given


def _setting_of(option: str) -> str:
    """Return the setting that an option of a URL determines: `secret` for `secret_file`."""
    from cache.openings.cluster_urls import ALIASES

    return ALIASES.get(option, option.removesuffix("_env").removesuffix("_file"))


def _url_options(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the given options of the command under their names in a URL."""
    further, secret = settings.pop("accept_secret"), settings["secret"]
    if further is not None and secret is None:
        raise click.UsageError(
            "--accept-secret needs --secret, the one that is used, and no secret in the URL"
        )
    if further is not None:
        settings["secret"] = (secret, further)
    files = {f"tls.{name}": path for name, path in (settings.pop("tls") or {}).items()}
    discovery: dict[str, str] = settings.pop("discovery")
    given = files | {URL_NAMES.get(name, name): value for name, value in settings.items()}
    return {name: value for name, value in given.items() if value not in (None, ())} | discovery
