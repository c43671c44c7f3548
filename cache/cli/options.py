"""Options that several commands share, and the connection they describe."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import quote, urlencode

import click

from cache.errors import ConfigError
from cache.values.durations import parse_duration
from cache.values.options import ADDRESS, PATH, SECONDS, SECRET, TEXT, Option, or_none

if TYPE_CHECKING:
    from cache.store.folder import Place

DEFAULT_AT: Final = "127.0.0.1:7400"

F = TypeVar("F", bound=Callable[..., Any])  # Any: click passes options as keyword arguments


def typed(option: Option) -> Callable[[str], Any]:  # Any: what the option yields
    """Return a `type` for click that reads a flag or its variable like an option of a URL."""

    def text(value: str) -> Any:
        try:
            return option.read("value", value)
        except ConfigError as error:
            raise click.BadParameter(str(error).removeprefix("value=")) from None

    return text


def _app_name(value: str) -> str:
    if "://" in value:
        raise click.BadParameter(
            "here it takes the NAME of that URL, and --directory its directory="
        )
    return str(typed(TEXT)(value))


WAIT: Final = typed(Option(parse_duration, "seconds, or a duration such as 5m"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The member or the application that a command talks to, with the settings of the connection."""

    at: str
    cluster_name: str
    secret: str | None
    timeout: float
    tls: dict[str, str] | None = None
    """Paths by field of `TlsConfig`."""
    app: str | None = None
    directory: str | None = None
    """The name and the folder of an application's siblings. With a name, `at` is not used."""

    @property
    def name(self) -> str:
        """The application's name, or else the address."""
        return self.app or self.at

    def find(self) -> list[str]:
        """Return the addresses to try now."""
        if self.app is None:
            return [self.at]
        from cache.cluster.hosting.files import MemberFiles

        files = MemberFiles(_place_of(self.app, self.directory).of_member())
        card = files.running_card()
        return [card.local] if card and card.local else []

    def has_store(self) -> bool:
        """Return whether the application has a store on this host."""
        return (
            self.app is not None
            and (_place_of(self.app, self.directory).home() / "header").exists()
        )

    def is_on_host(self) -> bool:
        """Return whether the application has a store here, or workers that have yet to make a call."""
        from cache.store.roster import processes_at

        workers = [] if self.app is None else processes_at(_place_of(self.app, self.directory))
        return self.has_store() or any(not one.died_at for one in workers)

    def stay_unlisted(self) -> None:
        """Keep this process from counting as a worker, although it reaches the jobs as one does."""
        from cache.store.roster import Roster

        if self.app is not None:
            Roster.at(_place_of(self.app, self.directory).of_member()).stay_out()

    def _stored_apps(self, app: str) -> list[str]:
        """Return the applications whose stores lie beside the place of `app`."""
        meeting = _place_of(app, self.directory).meeting
        ending = meeting.name.removeprefix(app)
        names = (one.name.removesuffix(ending) for one in meeting.parent.glob(f"*{ending}"))
        return sorted(name for name in names if replace(self, app=name).has_store())

    def describe_failure(self, reason: str) -> str:
        """Return the message for a cluster that does not respond."""
        if self.app is not None and not self.find() and not self.is_on_host():
            others = ", ".join(self._stored_apps(self.app))
            return (
                f"cluster://siblings/{self.app} has no store here, and no worker of it is running"
                f"{others and f' (these have a store: {others})'}; start the application first, run this"
                " as the same user, and pass --directory if its URL has one; outside a server, a process"
                " opens its cache only at its first call"
            )
        if self.app is not None and "secret differs" in reason:
            reason += (
                "; if the application's URL has a secret, set CACHE_SECRET to it; otherwise unset"
                " CACHE_SECRET and omit --secret"
            )
        return f"cannot connect to {self.name}: {reason.replace(f'{self.at}: ', '')}"


def _place_of(app: str, directory: str | None) -> Place:
    from cache.cluster.config.siblings import Siblings
    from cache.store.folder import Place

    return Place.of(Siblings(app, directory).app, directory, None, None)


def work_url(app: str, directory: str | None) -> str | None:
    """Return the URL of an application's jobs, or None if it has `peers`, which its name does not show."""
    if (_place_of(app, directory).of_member().home() / "header").exists():
        return None
    query = f"?{urlencode({'directory': directory}, quote_via=quote)}" if directory else ""
    return f"cluster://siblings/{app}{query}"


def app_options(command: F) -> F:
    """Add --app and --directory, which may stand before or after the name of a command."""
    directory = click.option(
        "--directory",
        type=typed(replace(PATH, parse=lambda text: str(Path(PATH.parse(text)).resolve()))),
        metavar="FOLDER",
        help="The directory= of that URL, if it has one.",
    )
    app = click.option(
        "--app",
        type=_app_name,
        metavar="NAME",
        help="The name in cluster://siblings/NAME, instead of --at.",
    )
    return app(directory(command))


def target_options(command: F) -> Callable[..., Any]:  # Any: as click's own decorators
    """Add --app, --at, --cluster-name, --secret, --timeout and --tls-…; the command gets `target`."""

    @app_options
    @click.option(
        "--at",
        envvar="CACHE_AT",
        type=typed(ADDRESS),
        default=DEFAULT_AT,
        show_default=True,
        metavar="HOST:PORT",
        help="A member of the cluster.  [env: CACHE_AT]",
    )
    @click.option(
        "--cluster-name",
        type=typed(TEXT),
        default="cache",
        show_default=True,
        help="Name of the cluster.",
    )
    @click.option(
        "--secret",
        type=typed(SECRET),
        envvar="CACHE_SECRET",
        help="Secret of the cluster.  [env: CACHE_SECRET]",
    )
    @timeout_option
    @tls_options
    @wraps(command)
    def with_target(
        *,
        app: str | None,
        directory: str | None,
        at: str,
        cluster_name: str,
        secret: str | None,
        timeout: float,
        tls: dict[str, str] | None,
        **options: object,
    ) -> object:
        context = click.get_current_context()
        before = context.find_root().params
        app, directory = app or before.get("app"), directory or before.get("directory")
        if app and context.get_parameter_source("at") is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError("--app and --at both name the cluster: give only one")
        if directory and not app:
            raise click.UsageError("--directory needs --app, the name of the application")
        target = Target(
            at=at,
            cluster_name=cluster_name,
            secret=secret,
            timeout=timeout,
            tls=tls,
            app=app,
            directory=directory,
        )
        return command(target=target, **options)

    return with_target


def tls_options(command: F) -> Callable[..., Any]:  # Any: as click's own decorators
    """Add --tls-cert, --tls-key and --tls-ca; the command gets `tls`: paths by field, or None."""

    @click.option(
        "--tls-cert",
        envvar="CACHE_TLS_CERT",
        metavar="FILE",
        help="Own certificate (PEM), for streams over TLS.  [env: CACHE_TLS_CERT]",
    )
    @click.option(
        "--tls-key",
        envvar="CACHE_TLS_KEY",
        metavar="FILE",
        help="Its private key (PEM).  [env: CACHE_TLS_KEY]",
    )
    @click.option(
        "--tls-ca",
        envvar="CACHE_TLS_CA",
        metavar="FILE",
        help="Certificate authorities of the cluster (PEM).  [env: CACHE_TLS_CA]",
    )
    @wraps(command)
    def with_tls(
        *, tls_cert: str | None, tls_key: str | None, tls_ca: str | None, **options: object
    ) -> object:
        return command(tls=_tls_files(tls_cert, tls_key, tls_ca), **options)

    return with_tls


def _tls_files(certificate: str | None, key: str | None, ca: str | None) -> dict[str, str] | None:
    """Return the paths by field of `TlsConfig`; all three are needed, or none."""
    if certificate and key and ca:
        return {"certificate": certificate, "key": key, "ca": ca}
    if certificate or key or ca:
        raise click.UsageError("--tls-cert, --tls-key and --tls-ca go together: give all three")
    return None


timeout_option: Final = click.option(
    "--timeout",
    default="10s",
    show_default=True,
    metavar="DURATION",
    type=typed(SECONDS),
    help="Limit for each request. A command that queries several members waits at most 3 s for each.",
)
map_option: Final = click.option(
    "--map",
    "map_name",
    type=typed(TEXT),
    help="Name of the map.  [default: the NAME of --app, or default]",
)
ttl_option: Final = click.option(
    "--ttl",
    callback=lambda _, __, text: text if ttl_argument(text) else None,
    help='Time to live: seconds, or text such as "1h30m"; "never" for no expiry.',
)
json_option: Final = click.option("--json", "as_json", is_flag=True, help="Print JSON.")


def ttl_value(text: str) -> float | None:
    """Return the seconds of a --ttl, or None for never."""
    seconds: float | None = typed(or_none(SECONDS))("none" if text.strip() == "never" else text)
    return seconds


def ttl_argument(text: str | None) -> dict[str, float | None]:
    """Return the keyword argument for --ttl: none when it was not given."""
    return {} if text is None else {"ttl": ttl_value(text)}
