"""Translates a server's error responses into exceptions that say whether the command was applied."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from redis import exceptions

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
NOT_HERE: Final = "attempted to access a non local key"
"""Error text for a script whose slot is migrating. The scripts are safe to retry after it."""

TEXT_MAX: Final = 200
"""Maximum characters of a server's error text that an exception quotes."""

_OF_SCRIPT: Final = re.compile(r"@user_script: ?\d+: -([A-Z]+) ")
"""Extracts the error code from a script's error, which servers before Redis 7 wrap."""

_CODES: Final[Mapping[type[Exception], str]] = {
    exceptions.AskError: "ASK",
    exceptions.AuthenticationError: "NOAUTH",
    exceptions.BusyLoadingError: "LOADING",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.MovedError: "MOVED",
    exceptions.NoPermissionError: "NOPERM",
    exceptions.NoScriptError: "NOSCRIPT",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.ReadOnlyError: "READONLY",
    exceptions.TryAgainError: "TRYAGAIN",
}
"""The codes that redis-py removes from an error's text, by the class that it raises instead."""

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
    "NOAUTH": (
        ConfigError,
        "the server rejects the password, or got none; pass it with secret_env or sentinel_secret_env",
    ),
    "MAXCLIENTS": (OverloadedError, "the server has as many clients as its maxclients allows"),
    "NOSCRIPT": (UnavailableError, "no time was left to send the script"),
    "NOPERM": (ConfigError, "the server's ACL does not let this user do this"),
    "DENIED": (ConfigError, "the server is in protected mode"),
}


def is_refusal(error: Exception) -> bool:
    """Return whether an error of redis-py is a response. It raises some of them as connection errors."""
    is_response = isinstance(error, exceptions.ResponseError) or type(error) in _CODES
    return is_response or kind_of(error) == "MAXCLIENTS"


def kind_of(reply: Exception) -> str:
    """Return the code of an error response."""
    text = str(reply)
    if NOT_HERE in text:
        return "TRYAGAIN"
    if text.startswith("max number of clients"):
        return "MAXCLIENTS"
    found = _OF_SCRIPT.search(text)
    return _CODES.get(type(reply)) or (found[1] if found else text.partition(" ")[0])


def failure_of(reply: Exception, place: str) -> CacheError:
    """Return the exception for an error response of the server at `place`. A `CacheError` stays as it is."""
    if isinstance(reply, CacheError):
        return reply
    kind, text = kind_of(reply), str(reply)[:TEXT_MAX]
    if kind in TRANSIENT | REDIRECTIONS:
        return UnavailableError(f"{place}: {kind} {text.removeprefix(kind).lstrip()}")
    if "can't run this command" in text or "can't access at least one" in text:
        kind = "NOPERM"  # A script reports it without a code.
    error, meaning = _KINDS.get(kind, (RemoteProtocolError, "unexpected response"))
    return error(f"{place}: {meaning} ({text})")
