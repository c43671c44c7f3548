"""Translates a server's error responses into exceptions that say whether the command was applied."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from cache.errors import (
    CacheError,
    ConfigError,
    NoQuorumError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
    WrongTypeError,
)

NOT_A_NUMBER: Final = "CACHEGRIDNUMBER"
"""Error code of the scripts for an `incr` on a non-integer, or one that overflows."""

TRANSIENT: Final = frozenset({"BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "TRYAGAIN"})
"""Codes of transient errors. The command was not applied, and is retried until its deadline."""

REDIRECTIONS: Final = frozenset({"ASK", "MOVED"})
NO_SCRIPT: Final = "NOSCRIPT"
NOT_HERE: Final = "attempted to access a non local key"
"""Error text for a script whose slot is migrating. The scripts are safe to retry after it."""

TEXT_MAX: Final = 200
"""Maximum characters of a server's error text that an exception quotes."""

_OF_SCRIPT: Final = re.compile(r"ERR Error running script .*?-([A-Z]+) ", re.DOTALL)
"""Extracts the error code from a script's error, which servers before Redis 7 wrap."""

_KINDS: Final[Mapping[str, tuple[type[CacheError], str]]] = {
    "WRONGTYPE": (WrongTypeError, "the key holds data that this cache did not store"),
    NOT_A_NUMBER: (
        WrongTypeError,
        "incr needs a whole number, and a sum within 64 bits; nothing was changed",
    ),
    "OOM": (OverloadedError, "the server is at its maxmemory and evicts nothing"),
    "READONLY": (UnavailableError, "the server is a replica now"),
    "MISCONF": (UnavailableError, "the server cannot save its data, and takes no writes"),
    "NOREPLICAS": (NoQuorumError, "the server has fewer replicas than min-replicas-to-write"),
    "NOAUTH": (ConfigError, "the server requires a password; pass it with secret_env"),
    "WRONGPASS": (ConfigError, "the server rejects this user name or password"),
    "NOPERM": (ConfigError, "the server's ACL does not let this user do this"),
    "DENIED": (ConfigError, "the server is in protected mode"),
}


def kind_of(reply: Exception) -> str:
    """Return the first word of an error reply."""
    text = str(reply)
    if NOT_HERE in text:
        return "TRYAGAIN"
    found = _OF_SCRIPT.match(text)
    return found[1] if found else text.partition(" ")[0]


def failure_of(reply: Exception, place: str) -> CacheError:
    """Return the exception for an error response of the server at `place`."""
    kind, text = kind_of(reply), str(reply)[:TEXT_MAX]
    if kind in TRANSIENT | REDIRECTIONS:
        return UnavailableError(f"{place}: {text}")
    if "max number of clients" in text:
        return OverloadedError(f"{place}: the server has as many clients as its maxclients allows")
    if kind == "ERR" and ("AUTH" in text or "password" in text):
        return ConfigError(f"{place}: the server rejects the password: {text}")
    error, meaning = _KINDS.get(kind, (RemoteProtocolError, "unexpected response"))
    return error(f"{place}: {meaning} ({text})")
