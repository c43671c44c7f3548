"""Parses the options in a cache URL: `?max_bytes=64MiB&ttl=5m`.

Each error names the option, the given value and the expected form. No error repeats the whole URL, because it
may contain a secret.
"""

from __future__ import annotations

import difflib
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from cache.durations import parse_ttl
from cache.errors import ConfigError, require

USUAL_NAMES: Final[Mapping[str, str]] = {
    "capacity": "max_entries",
    "expire": "ttl",
    "maxsize": "max_entries",
    "maxmemory": "max_bytes",
    "memory": "max_bytes",
    "nodes": "peers",
    "replica_count": "replicas",
    "seeds": "peers",
    "size": "max_entries",
    "timeout": "ttl",
}
"""Maps option names of other libraries to ours, for suggestions in errors."""

USUAL_CLUSTER_NAMES: Final[Mapping[str, str]] = {
    **USUAL_NAMES,
    **dict.fromkeys(
        ("capacity", "max_bytes", "max_entries", "maxmemory", "maxsize", "memory", "size"),
        "limits.memory_bytes_max",
    ),
    "bind": "advertise",
}
"""Suggestions for `cluster://`, where the similar `near_cache.max_bytes` would not limit the entries."""

SECRET_INSIDE: Final = re.compile(r"(secret|password|http_token)\s*=|://.*:.*@", re.IGNORECASE)
"""Finds a secret that a typo has put into another part of a URL, or the password of an inner URL."""

SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ?([A-Za-z]*)", re.ASCII)
SIZE_UNITS: Final[Mapping[str, int]] = {
    "": 1,
    "b": 1,
    "kb": 10**3,
    "mb": 10**6,
    "gb": 10**9,
    "kib": 2**10,
    "mib": 2**20,
    "gib": 2**30,
    "ki": 2**10,  # Kubernetes writes the binary units without the B.
    "mi": 2**20,
    "gi": 2**30,
}
FLAGS: Final[Mapping[str, bool]] = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}


@dataclass(frozen=True, slots=True)
class Option:
    """The parser of one option. `read` raises `ValueError` for invalid text."""

    read: Callable[[str], Any]  # Any: what the option's receiver takes
    form: str
    """The expected form, worded to complete the sentence "must be …"."""
    is_secret: bool = False


def _whole(text: str) -> int:
    if not re.fullmatch(r"-?\d{1,18}", text, re.ASCII):
        raise ValueError("not a whole number")
    return int(text)


def _size(text: str) -> int:
    found = SIZE.fullmatch(text)
    unit = None if found is None else SIZE_UNITS.get(found[2].lower())
    if found is None or unit is None:
        raise ValueError("not a size")
    return int(float(found[1]) * unit)


def _memory(text: str) -> int:
    size = _size(text)
    if size < 2**20 and not text[-1].isalpha():
        raise ValueError("probably megabytes")
    return size


def _seconds(text: str) -> float:
    seconds = parse_ttl(float(text) if re.fullmatch(r"\d+(\.\d+)?", text, re.ASCII) else text)
    assert seconds is not None, "only None is never"
    return seconds


def _share(text: str) -> float:
    part = text.removesuffix("%")
    share = float(part) / (1 if part == text else 100)
    if not 0 <= share <= 1:
        raise ValueError("not a share")
    return share


def _flag(text: str) -> bool:
    try:
        return FLAGS[text.lower()]
    except KeyError:
        raise ValueError("neither true nor false") from None


def _reject(text: str) -> object:
    raise ValueError("text")


def _list(text: str) -> tuple[str, ...]:
    return tuple(item.strip() for item in text.split(",") if item.strip())


def _pairs(text: str) -> dict[str, str]:
    pairs = [item.partition(":") for item in _list(text)]
    if not all(separator for _, separator, _ in pairs):
        raise ValueError("a pair without a colon")
    return {key: value for key, _, value in pairs}


WHOLE: Final = Option(_whole, "a whole number")
SIZE_IN_BYTES: Final = Option(_size, "a number of bytes, or a size such as 64MiB")
MEMORY: Final = Option(_memory, "a size with a unit, such as 64MiB, or at least 1048576 bytes")
SECONDS: Final = Option(_seconds, "above 0: seconds, or a duration such as 5m or 1h30m")
SHARE: Final = Option(_share, "a share from 0 to 1, or 0% to 100%")
FLAG: Final = Option(_flag, "true or false")
TEXT: Final = Option(str, "text")
SECRET: Final = Option(str, "text", is_secret=True)
LIST: Final = Option(_list, "a list with commas, such as a,b")
OBJECT: Final = Option(_reject, "a Python object, given as a keyword")
PAIRS: Final = Option(_pairs, "pairs with colons and commas, such as role:web,team:blue")


def choice(*names: str) -> Option:
    """Return an option that accepts only `names`."""

    def read(text: str) -> str:
        if text not in names:
            raise ValueError("none of them")
        return text

    return Option(read, "one of " + ", ".join(names))


def or_none(option: Option) -> Option:
    """Return an option that may also be `none`."""
    return Option(
        lambda text: None if text.lower() == "none" else option.read(text),
        option.form + ", or none",
        option.is_secret,
    )


def unbracket_ipv4(address: str) -> str:
    """Return `1.2.3.4:5` for `[1.2.3.4]:5`, which a template for both address families produces."""
    return re.sub(r"^\[([0-9.]+)\]", r"\1", address)


def split_url(url: str) -> SplitResult:
    """Return the parts of a URL.

    Raises:
        ConfigError: the URL is malformed or has no scheme.
    """
    # Since CVE-2025-0938, `urlsplit` rejects a list of hosts with an IPv6 address. So it gets one at a time.
    hosts = re.split("[/?#]", url.partition("://")[2])[0]
    try:
        places = [urlsplit(f"//{unbracket_ipv4(place)}") for place in hosts.split(",")]
        _ = [place.port for place in places]  # Raises if a port is invalid.
        parts = urlsplit(url.replace(f"://{hosts}", "://host", 1))
        parts = parts._replace(netloc=",".join(place.netloc for place in places))
    except ValueError as error:
        # `from None`, because the original error may contain credentials.
        reason = "its port is not a number from 0 to 65535" if "ort" in str(error) else "bad host"
        raise ConfigError(f"URL of a cache: {reason}") from None
    if not parts.scheme or not url[len(parts.scheme) :].startswith("://"):
        raise ConfigError("URL of a cache: must begin with a scheme, such as local://")
    # A / in a password ends the host early, and moves the @ into the path.
    if "@" in parts.netloc or (parts.netloc and "@" in parts.path):
        raise ConfigError(
            f"{parts.scheme}://: credentials before an @ are not supported; pass a secret with "
            "secret_env=NAME, the environment variable that holds it; write any other @ as %40"
        )
    if parts.fragment:
        raise ConfigError(f"{parts.scheme}://: nothing may follow a #; write it as %23")
    # Errors, logs and the names of maps show these parts, so no secret may get past this point in one.
    pairs = parse_qsl(parts.query, keep_blank_values=True)
    shown = [unquote(f"://{parts.netloc}"), unquote(parts.path), *(name for name, _ in pairs)]
    shown += [value for name, value in pairs if not name.endswith(("secret", "password", "token"))]
    if any(map(SECRET_INSIDE.search, shown)):
        raise ConfigError(
            f"{parts.scheme}://: a secret must be an option of its own, after a ? or an &"
        )
    return parts


def read_options(
    scheme: str, query: str, given: Mapping[str, Any], table: Mapping[str, Option]
) -> dict[str, Any]:
    """Return the options in `query`, overridden by those in `given`.

    Text is parsed the same way in both. Other values are passed on unchanged.

    Raises:
        ConfigError: an option is not in `table`, occurs twice, or has an invalid value.
    """
    # Any: values, as their receiver takes them.
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query))
    except ValueError:
        raise ConfigError(f"{scheme}://: options must be name=value, with & between them") from None
    values: dict[str, Any] = {}
    for name, text in pairs:
        if name not in table and ("@" in query or any(table[known].is_secret for known in values)):
            raise ConfigError(
                f"{scheme}://: option number {len(values) + 1} is unknown, and may be part of a secret "
                f"(write & as %26); there are: {', '.join(sorted(table))}"
            )
        if name in values:
            raise ConfigError(f"{scheme}://: option {name!r} is given twice")
        values[name] = _value(scheme, name, text, table)
    for name, value in given.items():
        values[name] = _value(scheme, name, value, table)
    return values


def _value(scheme: str, name: str, value: object, table: Mapping[str, Option]) -> Any:
    option = table.get(name)
    if option is None:
        usual_names = USUAL_CLUSTER_NAMES if scheme == "cluster" else USUAL_NAMES
        raise ConfigError(f"{scheme}://: {unknown('option', name, table, usual_names=usual_names)}")
    if not isinstance(value, str):
        return value
    try:
        return option.read(value)
    except (ValueError, OverflowError):
        shown = "…" if option.is_secret or "=" in value else repr(value)
        raise ConfigError(f"{scheme}://: {name}={shown}: must be {option.form}") from None


def resolve_secret(scheme: str, values: dict[str, Any], name: str = "secret") -> None:
    """Replace the option `<name>_env` or `<name>_file` in `values` with the secret that it refers to.

    Raises:
        ConfigError: the secret cannot be read, or has more than one source.
    """
    require_one(scheme, values, name, f"{name}_env", f"{name}_file")
    if (variable := values.pop(f"{name}_env", None)) is not None:
        if not os.environ.get(variable):
            # `secret_env=$NAME` in a shell puts the secret in the place of the name.
            shown = repr(variable) if re.fullmatch(r"[A-Z_]+", variable) else "…"
            raise ConfigError(f"{name}_env={shown}: no such environment variable, or empty")
        values[name] = os.environ[variable]
    if (path := values.pop(f"{name}_file", None)) is not None:
        try:
            values[name] = Path(path).read_text("utf-8").strip()
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
            # The value may be the secret itself, and Base64 contains slashes too.
            folder = Path(path).parent
            shown = repr(str(path)) if folder.name and os.path.isdir(folder) else "…"  # noqa: PTH112  (never raises)
            raise ConfigError(f"{name}_file={shown}: cannot be read: {reason}") from None


def require_numbers(config: Any, *, apart: Collection[str] = ()) -> None:  # Any: a dataclass
    """Check that each `float` field is seconds above 0, and that each `int` field is at least 1.

    An optional field may be None. The caller checks the fields that it names in `apart`.
    """
    for field in fields(config):
        name, value = field.name, getattr(config, field.name)
        kind, is_optional, _ = str(field.type).partition(" | None")
        if name in apart or (is_optional and value is None):
            continue
        is_whole = isinstance(value, int) and not isinstance(value, bool)
        if kind == "int":
            require(is_whole and value >= 1, name, value, "must be a whole number of at least 1")
        elif kind == "float":
            is_number = is_whole or isinstance(value, float)
            require(is_number and 0 < value < math.inf, name, value, "must be seconds above 0")


def require_one(scheme: str, values: Mapping[str, Any], *names: str) -> None:
    """Reject options that exclude each other.

    Raises:
        ConfigError: more than one of `names` is in `values`.
    """
    found = [name for name in names if name in values]
    if len(found) > 1:
        raise ConfigError(
            f"{scheme}://: {' and '.join(found)} set the same thing; give one of them"
        )


def unknown(
    kind: str, name: str, names: Iterable[str], *, usual_names: Mapping[str, str] = USUAL_NAMES
) -> str:
    """Return the error text for an unknown name, with the closest match and all valid names."""
    known = sorted(names)
    usual = usual_names.get(name.lower())
    close = [usual] if usual in known else difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    hint = f"; did you mean {close[0]!r}?" if close else ";"
    listed = ", ".join(known) if known else "none"
    return f"no {kind} {name!r}{hint} there are: {listed}"
