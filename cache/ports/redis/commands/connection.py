"""Commands about the connection itself."""

from __future__ import annotations

from functools import partial
from typing import Final

from cache.features.redis.arguments import SYNTAX, database_of
from cache.features.redis.command import WHILE_SUBSCRIBED, command
from cache.features.redis.numbers import whole_number
from cache.features.redis.replies import (
    OK,
    RESP2,
    RESP3,
    Reply,
    ReplyError,
    SimpleString,
    Verbatim,
)
from cache.ports.redis.client import RedisClient

SERVER_NAME: Final = b"cachegrid"

REDIS_VERSION: Final = b"7.0.15"
"""The Redis version that this server imitates. Clients choose their commands by it."""

NAME_BYTES_MAX: Final = 1024
"""Limit for the names of a client and its library, which stay in memory as long as the connection."""

WRONG_PASSWORD: Final = "WRONGPASS invalid username-password pair or user is disabled."  # noqa: S105  (a text)
NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. "  # noqa: S105
    "Are you sure your configuration is correct?"
)
LOGIN_FIRST: Final = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> "
    "<pass> option can be used to authenticate the client and select the RESP protocol version at the same "
    "time"
)


def ping(client: RedisClient, words: list[bytes]) -> Reply:
    """PING [message]."""
    if len(words) > 2:
        raise ReplyError("ERR wrong number of arguments for 'ping' command")
    if client.protocol == RESP2 and client.is_subscribed:
        return [b"pong", words[1] if len(words) == 2 else b""]
    return words[1] if len(words) == 2 else SimpleString(b"PONG")


def echo(client: RedisClient, words: list[bytes]) -> Reply:
    """ECHO message."""
    return words[1]


def quit_(client: RedisClient, words: list[bytes]) -> Reply:
    """QUIT."""
    client.closing = True
    return OK


def reset(client: RedisClient, words: list[bytes]) -> Reply:
    """RESET."""
    client.reset()
    return SimpleString(b"RESET")


def select(client: RedisClient, words: list[bytes]) -> Reply:
    """SELECT index."""
    client.select(database_of(words[1]))
    return OK


def auth(client: RedisClient, words: list[bytes]) -> Reply:
    """AUTH [username] password."""
    if len(words) > 3:
        raise ReplyError(SYNTAX)
    if len(words) == 2 and client.shared.config.required_resp_password is None:
        raise ReplyError(NO_PASSWORD)
    user = words[1] if len(words) == 3 else b"default"
    if not client.login(user, words[-1]):
        raise ReplyError(WRONG_PASSWORD)
    return OK


def hello(client: RedisClient, words: list[bytes]) -> Reply:
    """HELLO [version [AUTH username password] [SETNAME name]]."""
    protocol = client.protocol
    if len(words) > 1:
        version = whole_number(words[1])
        if version is None:
            raise ReplyError("ERR Protocol version is not an integer or out of range")
        if version not in (RESP2, RESP3):
            raise ReplyError("NOPROTO unsupported protocol version")
        protocol = version
    name = _hello_options(client, words[2:])
    if not client.authenticated:
        raise ReplyError(LOGIN_FIRST)
    client.protocol = protocol
    if name is not None:
        client.name = name
    return {
        b"server": SERVER_NAME,
        b"version": REDIS_VERSION,
        b"proto": protocol,
        b"id": client.number,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


def _hello_options(client: RedisClient, words: list[bytes]) -> bytes | None:
    """Authenticate if `AUTH` is given; return the name after `SETNAME`, if any."""
    name = None
    at = 0
    while at < len(words):
        option, rest = words[at].upper(), len(words) - at - 1
        if option == b"AUTH" and rest >= 2:
            if not client.login(words[at + 1], words[at + 2]):
                raise ReplyError(WRONG_PASSWORD)
            at += 3
        elif option == b"SETNAME" and rest >= 1:
            name = _checked_name(words[at + 1])
            at += 2
        else:
            shown = words[at].decode(errors="replace")
            raise ReplyError(f"ERR Syntax error in HELLO option '{shown}'")
    return name


def _checked_name(name: bytes, what: str = "Client names") -> bytes:
    if len(name) > NAME_BYTES_MAX:
        raise ReplyError(f"ERR {what} cannot have over {NAME_BYTES_MAX} bytes.")
    if not all(33 <= byte <= 126 for byte in name):
        raise ReplyError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return name


# -- CLIENT --------------------------------------------------------------------------------------


def client_id(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT ID."""
    return client.number


def client_getname(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT GETNAME."""
    return client.name or None


def client_setname(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT SETNAME name."""
    client.name = _checked_name(words[2])
    return OK


def client_setinfo(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT SETINFO LIB-NAME | LIB-VER value."""
    option = words[2].lower()
    if option not in (b"lib-name", b"lib-ver"):
        raise ReplyError(f"ERR Unrecognized option '{words[2].decode(errors='replace')}'")
    _checked_name(words[3], option.decode())
    if option == b"lib-name":
        client.library = words[3]
    else:
        client.library_version = words[3]
    return OK


def client_info(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT INFO."""
    return Verbatim(_described(client))


def client_list(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT LIST [TYPE type] [ID id…]: the clients of this member."""
    chosen = list(client.shared.clients.values())
    match [words[2].upper(), *words[3:]] if len(words) > 2 else []:
        case []:
            pass
        case [b"TYPE", kind] if kind.lower() in (b"normal", b"pubsub", b"master", b"replica"):
            chosen = [other for other in chosen if _kind(other) == kind.lower()]
        case [b"TYPE", kind]:
            raise ReplyError(f"ERR Unknown client type '{kind.decode(errors='replace')}'")
        case [b"ID", *numbers] if numbers:
            if None in map(whole_number, numbers):
                raise ReplyError("ERR Invalid client ID")
            wanted = dict.fromkeys(map(whole_number, numbers))
            chosen = [other for other in chosen if other.number in wanted]
        case _:
            raise ReplyError(SYNTAX)
    return Verbatim(b"".join(map(_described, chosen)))


def client_switch(client: RedisClient, words: list[bytes]) -> Reply:
    """CLIENT NO-EVICT | NO-TOUCH ON | OFF: clients are never evicted, and reads touch nothing."""
    if words[2].lower() not in (b"on", b"off"):
        raise ReplyError(SYNTAX)
    return OK


def _kind(client: RedisClient) -> bytes:
    return b"pubsub" if client.is_subscribed else b"normal"


def _described(client: RedisClient) -> bytes:
    now = client.shared.clock.monotonic()
    received, unsent = client.waiting_bytes()
    fields: dict[str, object] = {
        "id": client.number,
        "addr": client.address,
        "laddr": client.shared.address,
        "name": client.name.decode(),
        "age": int(now - client.connected_at),
        "idle": int(now - client.active_at),
        "flags": "P" if client.is_subscribed else "N",
        "db": client.database,
        "sub": len(client.channels),
        "psub": len(client.patterns),
        "multi": len(client.transaction.commands) if client.transaction.is_open else -1,
        "qbuf": received,
        "obl": unsent,
        "cmd": client.command,
        "user": "default",
        "resp": client.protocol,
        "lib-name": client.library.decode(),
        "lib-ver": client.library_version.decode(),
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"


_row = partial(command, group="connection")

_CLIENT: Final = (
    _row("client|getname", 2, client_getname, "2.6.9", "Return the connection's name."),
    _row("client|id", 2, client_id, "5.0.0", "Return the connection's id."),
    _row("client|info", 2, client_info, "6.2.0", "Describe the connection."),
    _row("client|list", -2, client_list, "2.4.0", "Describe this member's connections."),
    _row("client|no-evict", 3, client_switch, "7.0.0", "Accepted; none is ever evicted."),
    _row("client|no-touch", 3, client_switch, "7.2.0", "Accepted; reads touch nothing."),
    _row("client|setinfo", 4, client_setinfo, "7.2.0", "Set the library's name or version."),
    _row("client|setname", 3, client_setname, "2.6.9", "Name the connection."),
)

COMMANDS: Final = (
    _row("auth", -2, auth, "1.0.0", "Authenticate the client.", "fast", "no_auth"),
    _row("client", -2, None, "2.4.0", "Commands on clients.", subcommands=_CLIENT),
    _row("echo", 2, echo, "1.0.0", "Return a message.", "fast"),
    _row("hello", -1, hello, "6.0.0", "Choose the protocol.", "fast", "no_auth"),
    _row("ping", -1, ping, "1.0.0", "Test the connection.", "fast", WHILE_SUBSCRIBED),
    _row("quit", -1, quit_, "1.0.0", "Disconnect.", "fast", "no_auth", WHILE_SUBSCRIBED),
    _row("reset", 1, reset, "6.2.0", "Reset the client.", "fast", "no_auth", WHILE_SUBSCRIBED),
    _row("select", 2, select, "1.0.0", "Change the database.", "fast"),
)
