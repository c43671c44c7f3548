"""Runs a client's script in Lua 5.1, as Redis does, through lupa. The `.lua` files are the other half.

Each run has its own interpreter, so no script leaves anything for another. Only plain data crosses over.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import re
import time
from collections.abc import Callable
from importlib import import_module, resources
from typing import Any, Final

import msgpack

from cache.errors import CacheError, CodecError
from cache.features.redis.replies import (
    ErrorReply,
    Reply,
    ReplyError,
    SimpleString,
    in_resp2,
)
from cache.values.keys import INT64_MAX, INT64_MIN

# Any: in this module, lupa's objects and the values of Lua.

SECONDS_MAX: Final = 0.75
"""Processor time for the scripts of one transaction. After a second, others take a writer for stopped."""

MEMORY_BYTES_MAX: Final = 64 << 20
DEPTH_MAX: Final = 64
"""Levels of tables in a reply, or in what a script encodes."""

FLAGS: Final = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}
"""The flags of a script's first line. Only `no-writes` has an effect."""

RESP3_FIELDS: Final = (b"double", b"map", b"set", b"big_number", b"verbatim_string")
"""The fields by which a table stands for a type of RESP3."""

NO_LUA: Final = "ERR scripts need Lua; install it on every member: pip install 'cachegrid[lua]'"


def digest(script: bytes) -> bytes:
    """Return the name by which `EVALSHA` calls a script."""
    return hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()


def check(script: bytes) -> None:
    """Raise `ReplyError` unless a script compiles."""
    flags_of(script)
    ScriptRun(lambda words: None, SECONDS_MAX).run(script, None, None)


def flags_of(script: bytes) -> set[bytes]:
    """Return the flags of a first line such as `#!lua flags=no-writes`, or raise `ReplyError`."""
    if not script.startswith(b"#!"):
        return set()
    line = re.match(rb"#!lua(?:[ \t]+flags=(\S*))?[ \t\r]*\n", script)
    if line is None or not (flags := set((line[1] or b"").split(b",")) - {b""}) <= FLAGS:
        known = b",".join(sorted(FLAGS)).decode()
        raise ReplyError(f"ERR invalid shebang; use '#!lua', or that with some of flags={known}")
    return flags


def _lupa() -> Any:
    try:
        return import_module("lupa.lua51")
    except ImportError:
        raise ReplyError(NO_LUA) from None


@functools.cache
def _source(name: str) -> bytes:
    return resources.files(__package__).joinpath(name).read_bytes()


def _no_attribute(*_: object) -> None:
    raise AttributeError("scripts cannot see Python")


class ScriptRun:
    """One run of a script.

    Args:
        call: runs a command for `redis.call`.
        seconds_max: the processor time that the script and its commands may take.
    """

    def __init__(self, call: Callable[[list[bytes]], Reply], seconds_max: float) -> None:
        self._call = call
        self._seconds_max = seconds_max
        self._began_at = time.thread_time()
        self._lupa = _lupa()
        self._lua: Any = None
        self._box: Any = None
        self._fatal: BaseException | None = None
        """The error that ends the script and its transaction, whatever the script catches."""
        self._size = 0

    def seconds(self) -> float:
        """Return the processor time so far."""
        return time.thread_time() - self._began_at

    def run(self, script: bytes, keys: list[bytes] | None, arguments: list[bytes] | None) -> Reply:
        """Return a script's reply. Without `keys`, only compile it.

        Raises:
            CommandError: the script failed. Its earlier writes stay, as in Redis.
            CodecError: it exceeded a limit, so its transaction must be undone.
        """
        self._lua = self._lupa.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_no_attribute,
            max_memory=0,
        )
        try:
            self._box = self._lua.table()
            given = [
                None if one is None else self._lua.table_from(one) for one in (keys, arguments)
            ]
            steps_of = self._lua.execute(_source("matching.lua"))
            bound = self._lua.compile(_source("bounds.lua"))
            status, result = self._lua.execute(
                _source("sandbox.lua"), self._serve, self._box, steps_of, bound, script, *given
            )
            self._lua.set_max_memory(0)
            if self._fatal is not None:
                raise self._fatal
            return self._finish(status, result, script)
        except self._lupa.LuaMemoryError:
            raise _too_large() from None
        finally:
            self._lua = self._box = self._fatal = None  # The interpreter refers to this object.

    def _finish(self, status: bytes, result: Any, script: bytes) -> Reply:
        if status == b"memory":
            raise _too_large()
        if status == b"ok":
            return self._reply(result, 0)
        text = result[:1024].decode(errors="replace")
        if status == b"syntax":
            raise ReplyError(f"ERR Error compiling script (new function): {text}")
        raise ReplyError(f"{text} script: {digest(script).decode()}")

    def _serve(self, what: bytes, *values: Any) -> bool:
        """Put the answer to the sandbox's request into the box. Return False to end the script.

        Lua reports a lack of memory by a long jump, which must not cross Python's frames. So the limit
        is lifted here, and neither a value nor an exception is passed back.
        """
        self._lua.set_max_memory(0)
        try:
            self._check_time()
            self._size = 0
            try:
                self._box[1], self._box[2] = self._answer(what, values), None
            except (RecursionError, msgpack.StackError):
                raise _too_deep() from None
            except (ReplyError, ValueError, TypeError, OverflowError) as error:
                if isinstance(error, CacheError):
                    raise
                self._box[1], self._box[2] = None, str(error).encode()
        except BaseException as error:  # noqa: BLE001  (`run` raises it)
            self._fatal = self._fatal or error
        if what != b"end":
            self._lua.set_max_memory(MEMORY_BYTES_MAX)
        return self._fatal is None

    def _check_time(self) -> None:
        if self.seconds() > self._seconds_max:
            raise CodecError(f"the script ran for over {SECONDS_MAX} s; let it do less in one call")

    def _answer(self, what: bytes, values: tuple[Any, ...]) -> Any:
        match what:
            case b"call" if self._fatal is None:
                return self._value(in_resp2(self._call(_words(values))))
            case b"sha1":
                return digest(values[0])
            case b"encode":
                plain = self._plain(values[0], values[1], 0)
                text = json.dumps(plain, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
                return text.replace("/", "\\/").encode(errors="surrogateescape")
            case b"decode":
                return self._table(
                    json.loads(values[0].decode(errors="surrogateescape")), values[1]
                )
            case b"pack":
                packer = msgpack.Packer(unicode_errors="surrogateescape")
                return b"".join(packer.pack(self._plain(one, None, 0)) for one in values)
            case b"unpack":
                found = _unpack(values[0])
                return self._table([len(found), *found], None)
            case b"slow pattern":
                raise CodecError(
                    "the script matches a pattern that may take too long on its subject; begin it"
                    " with ^, repeat narrower classes than '.', or match a shorter text"
                )
            case b"slow call":
                raise CodecError(
                    "the script calls table.insert or table.remove for too many elements;"
                    " check its numbers"
                )
            case _:
                return None

    def _value(self, reply: Reply) -> Any:
        """Convert a command's reply. Source: https://redis.io/docs/latest/develop/programmability/lua-api/."""
        match reply:
            case None:
                return False
            case int():
                return float(reply)
            case list():
                return self._lua.table_from([self._value(item) for item in reply])
            case SimpleString(text):
                return self._lua.table_from({b"ok": text})
            case ErrorReply(text):
                return self._lua.table_from({b"err": text.encode()})
            case _:
                return reply

    def _count(self, value: Any, depth: int) -> None:
        """Bound a conversion, because a small table can name another many times, or itself."""
        self._check_time()
        self._size += len(value) if isinstance(value, bytes) else 16
        if self._size > MEMORY_BYTES_MAX:
            raise _too_large()
        if depth > DEPTH_MAX:
            raise _too_deep()

    def _reply(self, value: Any, depth: int) -> Reply:
        self._count(value, depth)
        if isinstance(value, bool):
            return 1 if value else None
        if isinstance(value, int | float):
            return int(value) if INT64_MIN <= value <= INT64_MAX else INT64_MIN
        if self._lupa.lua_type(value) != "table":
            return value if isinstance(value, bytes) else None
        # Indexing would run the script's metamethods. Python takes the key `true` for 1.
        fields = {key: one for key, one in value.items() if key is not True}
        if isinstance(text := fields.get(b"err"), bytes):
            return ErrorReply(text.decode(errors="replace"))
        if isinstance(text := fields.get(b"ok"), bytes):
            return SimpleString(text.replace(b"\r", b" ").replace(b"\n", b" "))
        if name := next((one for one in RESP3_FIELDS if one in fields), None):
            raise CodecError(
                f"the script returns {{{name.decode()}=...}}, a type of RESP3; return a string or an array"
            )
        items: list[Reply] = []
        while len(items) + 1 in fields:
            items.append(self._reply(fields[len(items) + 1], depth + 1))
        return items

    def _plain(self, value: Any, is_null: Any, depth: int) -> object:
        """Convert a value for `cjson.encode`, or without `is_null` for `cmsgpack.pack`."""
        self._count(value, depth)
        if isinstance(value, bytes):
            return value.decode(errors="surrogateescape")
        if value is None or isinstance(value, int):
            return value
        if isinstance(value, float):
            return float(f"{value:.14g}") if is_null else value
        if self._lupa.lua_type(value) != "table":
            if not is_null or is_null(value):
                return None
            raise ReplyError("Cannot serialise this type")
        fields = {_key(key): self._plain(one, is_null, depth + 1) for key, one in value.items()}
        if is_null:
            return _for_json(fields)
        if fields.keys() == set(range(1, len(fields) + 1)):
            return [fields[index + 1] for index in range(len(fields))]
        return {self._plain(key, None, depth + 1): one for key, one in fields.items()}

    def _table(self, plain: object, null: Any) -> Any:
        """Convert a value for `cjson.decode` or `cmsgpack.unpack`."""
        self._count(plain, 0)
        match plain:
            case None:
                return null
            case str():
                return plain.encode(errors="surrogateescape")
            case list():
                return self._lua.table_from([self._table(one, null) for one in plain])
            case dict():
                items = plain.items()
                return self._lua.table_from(
                    {self._table(_key(k), null): self._table(v, null) for k, v in items}
                )
            case _:
                return plain if isinstance(plain, bool | bytes) else float(str(plain))


def _key(key: Any) -> Any:
    if type(key) not in (bytes, str, int, float) or (type(key) is float and math.isnan(key)):
        raise ReplyError("table key must be a number or string")
    return key


def _for_json(fields: dict[Any, object]) -> object:
    """Return a table as an array or an object, by the rules of Lua CJSON."""
    if fields and all(not isinstance(key, bytes) and key >= 1 and key % 1 == 0 for key in fields):
        if (length := int(max(fields))) > max(10, 2 * len(fields)):
            raise ReplyError("Cannot serialise table: excessively sparse array")
        return [fields.get(index + 1) for index in range(length)]
    named = {
        key.decode(errors="surrogateescape") if isinstance(key, bytes) else f"{key:.14g}": one
        for key, one in fields.items()
    }
    if len(named) < len(fields):
        raise ReplyError("Cannot serialise table: two keys have the same text")
    return named


def _unpack(data: bytes) -> list[object]:
    reader = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=len(data) + 1)
    reader.feed(data)
    found = []
    try:
        while reader.tell() < len(data):
            found.append(reader.unpack())
    except msgpack.OutOfData:
        raise ReplyError("Missing bytes in input.") from None
    except msgpack.FormatError:
        raise ReplyError("Bad data format in input.") from None
    return found


def _words(values: Any) -> list[bytes]:
    if not values:
        raise ReplyError("ERR Please specify at least one argument for this redis lib call")
    if not all(type(one) in (bytes, int, float) for one in values):
        raise ReplyError("ERR Lua redis lib command arguments must be strings or integers")
    return [one if isinstance(one, bytes) else b"%.17g" % one for one in values]


def _too_deep() -> CodecError:
    return CodecError(f"the script nests tables over {DEPTH_MAX} levels deep; flatten them")


def _too_large() -> CodecError:
    return CodecError(f"the script needs over {MEMORY_BYTES_MAX} bytes; let it do less in one call")
