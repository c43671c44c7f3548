"""Parses a client's bytes into commands: arrays of bulk strings, and inline commands.

`RequestParser` checks every length before it allocates, and does a bounded amount of work in one call.
hiredis cannot take its place: it parses replies, and allocates an array as soon as it has read the length.

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/ ("Sending commands", "Inline commands").
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from cache.errors import RemoteProtocolError
from cache.features.redis.numbers import whole_number

LINE_BYTES_MAX: Final = 64 * 1024
"""Bytes of an inline command, and of a line that holds a length."""

ARGUMENT_OVERHEAD: Final = 64
"""Approximate bytes that Python needs for an argument in addition to its content."""

GROUP_LINES: Final = 512
GROUP_BYTES: Final = 128 * 1024
"""Lines and bytes of commands after which `parse` stops. They also bound a pipeline's transaction."""

INLINE_BYTES: Final = 8
"""Bytes of an inline command that count as a line."""

TLS_HANDSHAKE: Final = b"\x16"
ARRAY: Final = ord("*")
BULK: Final = ord("$")

_LENGTHS: Final = {b"$%d" % length: length for length in range(1100)}
_HEADS: Final = {length: head for head, length in _LENGTHS.items()}
_COUNTS: Final = {b"*%d" % count: count for count in range(100)}
"""The numbers of frequent headers, because a look-up is faster than parsing."""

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

    split_bytes_max: int = field(init=False)
    """Bytes of short commands that cannot exceed any of these limits."""

    def __post_init__(self) -> None:
        size = min(
            self.bulk_bytes_max, self.request_bytes_max // ARGUMENT_OVERHEAD, GROUP_BYTES // 4
        )
        is_roomy = self.arguments_max >= len(_COUNTS) and not self.prefix
        object.__setattr__(self, "split_bytes_max", size if is_roomy else 0)


class RequestParser:
    """Buffers the bytes of one connection, and parses them into `commands`, a group at a time."""

    def __init__(self) -> None:
        self.commands: deque[list[bytes]] = deque()
        self.group_bytes = 0
        """The size of the commands of the last `parse`. The connection resets it once they have run."""
        self.unparsed_bytes = 0
        self.needed_bytes = 1
        """`parse` can go on once `unparsed_bytes` reaches this."""
        self._data, self._at = b"", 0
        self._later = bytearray()
        """The bytes behind `_data`. They join it only when it is used up, so that few are copied twice."""
        self._words: list[bytes] = []
        self._size = self._wanted = 0
        """The words of an incomplete command, their size, and how many it lacks."""

    @property
    def waiting_bytes(self) -> int:
        """The size of all that is received, and not yet among `commands`."""
        return self.unparsed_bytes + self._size

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        if self.unparsed_bytes:
            self._later += data
        else:
            self._data = data
        self.unparsed_bytes += len(data)

    def parse(self, limits: RequestLimits) -> int:
        """Add the next group to the empty `commands`, and return its cost in lines.

        Under the limits before a login, a group has one command, because that may change them.

        Raises:
            ProtocolError: the next command is malformed or exceeds a limit.
        """
        data, at, commands = self._data, self._at, self.commands
        if not (at or self._wanted or self._later) and (lines := self._split(limits)):
            return lines
        if len(data) - at < self.needed_bytes:
            data, at, self._later = data[at:] + self._later, 0, bytearray()
        words, size, wanted = self._words, self._size, self._wanted
        bulk_max, request_max = limits.bulk_bytes_max, limits.request_bytes_max
        lines, total, needed, length_of = 0, 0, 1, _LENGTHS.get
        try:
            while lines < GROUP_LINES and at < len(data):
                lines += 1
                end = data.find(b"\r\n", at, at + 8)
                if wanted:
                    if end < 0 or not 0 <= (length := length_of(data[at:end], -1)) <= bulk_max:
                        length, end = _header(data, at, "bulk", limits)
                    if size + length + ARGUMENT_OVERHEAD > request_max:
                        raise ProtocolError(f"Protocol error: command is over {request_max} bytes")
                    stop = end + 2 + length
                    if data[stop : stop + 2] != b"\r\n":
                        raise _not_ended(data, stop + 2)
                    words.append(data[end + 2 : stop])
                    at, size, wanted = stop + 2, size + length + ARGUMENT_OVERHEAD, wanted - 1
                elif data[at] == ARRAY:
                    if (
                        end < 0
                        or not 0 <= (count := _COUNTS.get(data[at:end], -1)) <= limits.arguments_max
                    ):
                        count, end = _header(data, at, "multibulk", limits)
                    at, wanted = end + 2, count
                else:
                    end = _line_end(data, at, b"\n", "inline request")
                    words = _inline(data[at:end])
                    size = len(words) and end - at + ARGUMENT_OVERHEAD * len(words)
                    at, lines = end + 1, lines + (end - at) // INLINE_BYTES
                if not wanted and words:
                    commands.append(words)
                    total, words, size = total + size, [], 0
                    if total > GROUP_BYTES or limits.prefix:
                        break
        except _IncompleteError as lack:
            needed = lack.args[0] - at
        except ProtocolError:
            if not commands:  # Otherwise those run first, and the next call gets here again.
                raise
        self.unparsed_bytes = len(data) - at + len(self._later)
        self._data, self._at = (data[at:], 0) if 2 * at >= len(data) else (data, at)
        self._words, self._size, self._wanted = words, size, wanted
        self.group_bytes, self.needed_bytes = total, needed
        return lines

    def _split(self, limits: RequestLimits) -> int:
        """Do what `parse` does if the data are just a few small commands, or do nothing and return 0.

        It takes each CRLF for the end of a line, and then checks that the lengths agree.
        """
        data = self._data
        if len(data) > limits.split_bytes_max:
            return 0
        parts = data.split(b"\r\n")
        found, at, last = [], 0, len(parts) - 1
        if parts[last] or last > GROUP_LINES:
            return 0
        heads, count_of = [*map(_HEADS.get, map(len, parts))], _COUNTS.get
        while at < last:
            end = at + 1 + 2 * count_of(parts[at], 0)
            if not at + 1 < end <= last or parts[at + 1 : end : 2] != heads[at + 2 : end : 2]:
                return 0
            found.append(parts[at + 2 : (at := end) : 2])
        self.commands += found
        lines = (last + len(found)) // 2
        self._data, self.unparsed_bytes, self.needed_bytes = b"", 0, 1
        self.group_bytes = len(data) + ARGUMENT_OVERHEAD * (lines - len(found))
        return lines


class _IncompleteError(Exception):
    """Parsing can go on once the data has the length in the argument."""


def _not_ended(data: bytes, end: int) -> Exception:
    if len(data) < end:
        return _IncompleteError(end)
    return ProtocolError("Protocol error: expected CRLF after a bulk string")


def _line_end(data: bytes, at: int, ending: bytes, what: str) -> int:
    limit = at + LINE_BYTES_MAX + len(ending)
    if (end := data.find(ending, at, limit)) >= 0:
        return end
    if len(data) >= limit:
        raise ProtocolError(f"Protocol error: too big {what}")
    raise _IncompleteError(len(data) + 1)


def _header(data: bytes, at: int, kind: str, limits: RequestLimits) -> tuple[int, int]:
    """Return the length of a bulk string or an array, and the end of its line."""
    is_bulk = kind == "bulk"
    if is_bulk and data[at] != BULK:
        raise ProtocolError(f"Protocol error: expected '$', got '{_printable(data[at])}'")
    end = _line_end(data, at, b"\r\n", "bulk count string" if is_bulk else "mbulk count string")
    number = whole_number(data[at + 1 : end])
    if number is None or (is_bulk and number < 0):
        raise ProtocolError(f"Protocol error: invalid {kind} length")
    if number > (limits.bulk_bytes_max if is_bulk else limits.arguments_max):
        raise ProtocolError(f"Protocol error: {limits.prefix or 'invalid'} {kind} length")
    return max(0, number), end  # An empty or null array is skipped.


def _inline(line: bytes) -> list[bytes]:
    if line.startswith(TLS_HANDSHAKE) or b"\0" in line:
        # A web page can put lines of its own into the browser's binary protocols.
        raise ProtocolError("Protocol error: binary inline request; this port has no TLS")
    if line.rstrip().endswith((b" HTTP/1.0", b" HTTP/1.1")):
        # A page chooses the method, and `DEL /index HTTP/1.1` is a valid command.
        return [b"host:"]  # The connection treats this line as a web request.
    return split_line(line.removesuffix(b"\r"))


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
