"""Parses a client's bytes into commands: arrays of bulk strings, and inline commands.

`RequestParser` returns one command at a time, so a command is parsed only when it can be executed. It checks
every length before allocating. After a `ProtocolError` it cannot continue, because the start of the next
command is unknown.

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/ ("Sending commands", "Inline commands").
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import Any, Final

from cache.errors import RemoteProtocolError
from cache.features.redis.numbers import whole_number

LINE_BYTES_MAX: Final = 64 * 1024
"""Bytes of an inline command, and of a line that holds a length."""

ARGUMENT_OVERHEAD: Final = 64
"""Approximate bytes that Python needs for an argument in addition to its content."""

LARGE_BULK_BYTES: Final = 32 * 1024
"""Size above which an incomplete bulk string gets its own buffer, to avoid copying it at every read."""

TLS_HANDSHAKE: Final = b"\x16"
ARRAY: Final = ord("*")
BULK: Final = ord("$")

HEAD_BYTES_MAX: Final = 6
_LENGTHS: Final = {b"$%d" % length: length for length in range(1000)}
"""The lengths of short bulk strings, by header line."""

DENSE_BYTES: Final = 32
"""Average length of lines up to which hiredis, with its checks, is faster than Python."""

_RISKY: Final = re.compile(rb"[%~>|*](?:(?<!\*)-?\d+\r|\d{4})")
"""Headers that hiredis must not see: aggregates of RESP3, and long arrays, which it allocates in advance."""

_HEX_DIGITS: Final = b"0123456789abcdefABCDEF"
_ESCAPES: Final = {ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("b"): 8, ord("a"): 7}


class ProtocolError(RemoteProtocolError):
    """A client sent bytes that are not a command, so its connection closes. The text matches Redis."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestLimits:
    """Limits of one command. Exceeding one closes the connection."""

    arguments_max: int
    """Elements of the array."""

    bulk_bytes_max: int
    """Bytes of one argument."""

    request_bytes_max: int
    """Bytes of all arguments, each counted with `ARGUMENT_OVERHEAD`."""

    prefix: str = ""
    """Replaces "invalid" in the error for an excessive length."""


class RequestParser:
    """Buffers the bytes of one connection, and parses commands from them."""

    def __init__(self, limits: RequestLimits) -> None:
        self.limits = limits
        """The current limits. The connection may replace them between two commands."""
        self._data = b""
        self._at = 0
        self._arguments: list[bytes] = []
        self._wanted = 0
        """Number of arguments that the current command still lacks."""
        self._size = 0
        self._length = -1
        """Length of the current bulk string; -1 between strings."""
        self._large: bytearray | None = None
        self._hiredis = _load_hiredis()
        self._reader: Any = None  # Any: a `hiredis.Reader` that stands at `_at`
        self._tries_hiredis = False

    @property
    def waiting_bytes(self) -> int:
        """Number of received bytes that `next` has not returned yet."""
        gathered = 0 if self._large is None else len(self._large)
        announced = max(0, self._length)  # `_size` includes the current string in advance.
        return len(self._data) - self._at + self._size - announced + gathered

    @property
    def missing_bytes(self) -> int:
        """Number of bytes that the current bulk string lacks. They need no parsing."""
        if self._length < 0:
            return 0
        return max(0, self._length - len(self._large or b"") - len(self._data) + self._at)

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        if self._large is not None:
            missing = self._length + 2 - len(self._large)
            self._large += data[:missing]
            data = data[missing:]
        if self._at == len(self._data):
            self._data = data
        else:
            self._data = self._data[self._at :] + data
        self._at = 0
        self._reader, self._tries_hiredis = None, self._hiredis is not None

    def next(self) -> list[bytes] | None:
        """Return the next non-empty command, or None if more bytes are needed.

        Raises:
            ProtocolError: the bytes are malformed or exceed a limit.
        """
        while True:
            if not self._wanted:
                if self._at == len(self._data):
                    return None
                if self._tries_hiredis and not self.limits.prefix:
                    if arguments := self._next_by_hiredis():
                        return arguments
                self._reader, self._tries_hiredis = None, False
                if self._data[self._at] != ARRAY:
                    line = self._line(b"\n", "inline request")
                    if line is None:
                        return None
                    if line.startswith(TLS_HANDSHAKE) or b"\0" in line:
                        # A web page can put lines of its own into the browser's binary protocols.
                        raise ProtocolError(
                            "Protocol error: binary inline request; this port has no TLS"
                        )
                    if line.rstrip().endswith((b" HTTP/1.0", b" HTTP/1.1")):
                        # A page chooses the method, and `DEL /index HTTP/1.1` is a valid command.
                        return [b"host:"]  # The connection treats this line as a web request.
                    if arguments := split_line(line.removesuffix(b"\r")):
                        return arguments
                    continue
                if not self._begin():
                    return None
                continue
            if not self._take_arguments():
                return None
            arguments, self._arguments, self._size = self._arguments, [], 0
            return arguments

    def _next_by_hiredis(self) -> list[bytes] | None:
        """Return a complete, regular command, or None to leave the received bytes to Python.

        hiredis parses replies: it has no limits, and accepts more than commands. Its result therefore counts
        only if it encodes to the received bytes. The bytes of unauthenticated clients never reach it.
        """
        data, limits = self._data, self.limits
        if self._reader is None:
            rest = data[self._at :]
            lines, size = rest.count(b"\n"), len(rest)
            if (
                lines > limits.arguments_max
                or size > min(lines * DENSE_BYTES, limits.bulk_bytes_max)
                or size + lines * ARGUMENT_OVERHEAD > limits.request_bytes_max
                or _RISKY.search(rest)
            ):
                return None
            self._reader = self._hiredis.Reader()
            self._reader.feed(rest)
        try:
            words = self._reader.gets()
            if type(words) is not list or not words:
                return None
            encoded = self._hiredis.pack_command(tuple(words))
        except (self._hiredis.HiredisError, TypeError, ValueError):
            return None
        if not data.startswith(encoded, self._at):
            return None
        self._at += len(encoded)
        return words

    def _begin(self) -> bool:
        """Read the header of an array; return whether the header was complete."""
        line = self._line(b"\r\n", "mbulk count string")
        if line is None:
            return False
        count = whole_number(line[1:])
        limits = self.limits
        if count is None or count > limits.arguments_max:
            raise ProtocolError(f"Protocol error: {_named(limits, count)} multibulk length")
        self._wanted = max(0, count)  # An empty or null array is skipped.
        return True

    def _take_arguments(self) -> bool:
        """Read bulk strings; return whether the command is complete."""
        if self._length < 0:
            self._take_short()
        while self._wanted:
            if self._length < 0 and not self._begin_bulk():
                return False
            argument = self._bulk()
            if argument is None:
                return False
            self._arguments.append(argument)
            self._wanted -= 1
            self._length = -1
        return True

    def _take_short(self) -> None:
        """Read short, complete bulk strings: the fast path of `_take_arguments`.

        The result is the same as that of the general loop, which handles everything unusual.
        """
        data, at, size, arguments = self._data, self._at, self._size, self._arguments
        length_max = self.limits.bulk_bytes_max
        for _ in range(self._wanted):
            end = data.find(b"\r\n", at, at + HEAD_BYTES_MAX)
            length = _LENGTHS.get(data[at:end])
            if end < 0 or length is None or length > length_max:
                break
            stop = end + 2 + length
            if data[stop : stop + 2] != b"\r\n":
                break
            size += length + ARGUMENT_OVERHEAD
            if size > self.limits.request_bytes_max:
                break
            arguments.append(data[end + 2 : stop])
            at = stop + 2
            self._at, self._size = at, size
            self._wanted -= 1

    def _begin_bulk(self) -> bool:
        data, at = self._data, self._at
        if at < len(data) and data[at] != BULK:
            raise ProtocolError(f"Protocol error: expected '$', got '{_printable(data[at])}'")
        line = self._line(b"\r\n", "bulk count string")
        if line is None:
            return False
        length = whole_number(line[1:])
        limits = self.limits
        if length is None or not 0 <= length <= limits.bulk_bytes_max:
            raise ProtocolError(f"Protocol error: {_named(limits, length)} bulk length")
        self._size += length + ARGUMENT_OVERHEAD
        if self._size > limits.request_bytes_max:
            raise ProtocolError(f"Protocol error: command is over {limits.request_bytes_max} bytes")
        self._length = length
        return True

    def _bulk(self) -> bytes | None:
        """Return the current bulk string, or None if it is incomplete."""
        end = self._at + self._length
        if self._large is not None:
            gathered = self._large
            if len(gathered) < self._length + 2:
                return None
            self._large = None
            argument, ending = bytes(memoryview(gathered)[:-2]), bytes(gathered[-2:])
        elif end + 2 <= len(self._data):
            argument, ending = self._data[self._at : end], self._data[end : end + 2]
            self._at = end + 2
        else:
            if self._length > LARGE_BULK_BYTES:
                self._large = bytearray(self._data[self._at :])
                self._data, self._at = b"", 0
            return None
        if ending != b"\r\n":
            raise ProtocolError("Protocol error: expected CRLF after a bulk string")
        return argument

    def _line(self, ending: bytes, what: str) -> bytes | None:
        """Return the next line without `ending`, or None if it is incomplete."""
        end = self._data.find(ending, self._at, self._at + LINE_BYTES_MAX + len(ending))
        if end < 0:
            if len(self._data) - self._at > LINE_BYTES_MAX:
                raise ProtocolError(f"Protocol error: too big {what}")
            return None
        line = self._data[self._at : end]
        self._at = end + len(ending)
        return line


@cache
def _load_hiredis() -> Any:  # Any: the optional module, or None
    try:
        module = import_module("hiredis")
    except ImportError:
        return None
    return module if hasattr(module, "pack_command") else None


def _named(limits: RequestLimits, count: int | None) -> str:
    """Return the word that describes a bad count in an error: "invalid", or `limits.prefix`."""
    return limits.prefix if limits.prefix and count is not None and count > 0 else "invalid"


def _printable(byte: int) -> str:
    return chr(byte) if 32 <= byte < 127 else "?"


def split_line(line: bytes) -> list[bytes]:
    r"""Return the words of an inline command.

    Words may be "quoted", with \xHH, \n, \r, \t, \b, \a, and \ before any other character; or 'quoted', with
    \' alone.

    Raises:
        ProtocolError: a quote does not end, or ends inside a word.
    """
    if b'"' not in line and b"'" not in line:
        return line.split()
    words: list[bytes] = []
    at = 0
    while True:
        while at < len(line) and line[at : at + 1].isspace():
            at += 1
        if at == len(line):
            return words
        word, at = _word(line, at)
        words.append(word)


def _word(line: bytes, at: int) -> tuple[bytes, int]:
    """Return the word that begins at `at`, and where it ends."""
    word = bytearray()
    while at < len(line) and not line[at : at + 1].isspace():
        if line[at] in b"\"'":
            at = _quoted(line, at, word)
            if at < len(line) and not line[at : at + 1].isspace():
                raise ProtocolError("Protocol error: unbalanced quotes in request")
            break
        word.append(line[at])
        at += 1
    return bytes(word), at


def _quoted(line: bytes, at: int, word: bytearray) -> int:
    """Add a quoted part to `word`; return where it ends."""
    quote = line[at]
    at += 1
    while at < len(line):
        byte = line[at]
        follows = line[at + 1 : at + 4]
        if byte == quote:
            return at + 1
        if byte == ord("\\") and quote == ord("'") and follows[:1] == b"'":
            word.append(quote)
            at += 2
        elif byte == ord("\\") and quote == ord('"') and follows:
            is_hex = len(follows) == 3 and follows[0] == ord("x") and _is_hex(follows[1:])
            word.append(int(follows[1:], 16) if is_hex else _ESCAPES.get(follows[0], follows[0]))
            at += 4 if is_hex else 2
        else:
            word.append(byte)
            at += 1
    raise ProtocolError("Protocol error: unbalanced quotes in request")


def _is_hex(digits: bytes) -> bool:
    return all(digit in _HEX_DIGITS for digit in digits)
