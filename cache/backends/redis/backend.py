"""`RedisBackend`: runs operations on Redis (6.2 or later) or Valkey, or refuses them.

See `scripts.py` for the records on the server, and `layout.py` for their names.

* The operations on a key run in sequence on its primary. A failover may lose acknowledged writes and
  invalidations, because Redis replicates asynchronously.
* On a server that may evict, a script reads tagged values and checks that their tag records still list them.
* The server's clock ends times to live and leases.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from random import Random, SystemRandom
from typing import Any, Final

from cache.backends.redis.entries import TRANSLATIONS, Translated, without_tags
from cache.backends.redis.info import ServerInfo, parse_info, total
from cache.backends.redis.layout import REGISTER, VALUE_BYTES_MAX, KeyLayout, name_of
from cache.backends.redis.loads import Loads
from cache.backends.redis.owners import Table
from cache.backends.redis.routing import Call
from cache.backends.redis.scripts import DISCARD_LOADS, INVALIDATE, READ
from cache.backends.redis.server import Command
from cache.backends.redis.sessions import RedisSession, Sessions
from cache.backends.redis.target import RedisTarget
from cache.errors import CacheError, ConfigError, RejectedError
from cache.features.backend import Wide, lacking, run_each
from cache.features.drivers import Tasks, sleep
from cache.features.entries.operations import Removals, Remove
from cache.features.entries.wide import Clear, Invalidate, Size
from cache.features.limits import Hit
from cache.features.loads.operations import BeginLoad, EndLoad, ReserveLoad, RevokeLoads
from cache.features.opening import Opening
from cache.runtime.forks import watch
from cache.store.addresses import At
from cache.store.counts import Tally
from cache.store.operation import Operation, R
from cache.store.policies import Rules
from cache.store.rows import Totals
from cache.values.codec import TAGGED, check_size, encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key, has_prefix

# ruff: noqa: D102  (`Backend` and `Opening` document the methods)
# Any: in this module, the results of operations.

SCAN_COUNT: Final = 1000
"""Keys that a server examines for one page of a scan."""
TAG_NAMES_MAX: Final = 500
"""Keys of a tag that are removed in one step."""
KEYS_MAX: Final = 256
"""Maximum keys per command, because a server runs one command at a time."""


class RedisBackend(Opening):
    """The entries below one prefix. It connects at its first call, from any thread, loop or forked child.

    An address has the key's bucket in place of a hash.

    Args:
        target: the servers.
        prefix: the cache's name on the server. It must not begin with another cache's prefix and a colon.
    """

    name = "redis"
    random: Random = SystemRandom()
    monotonic = now = staticmethod(time.monotonic)
    wall = staticmethod(time.time)

    def __init__(self, target: RedisTarget, prefix: str) -> None:
        self.target = target
        self.timeout = target.operation_timeout
        self.tasks, self.tally = Tasks(), Tally()
        self.subscriptions: dict[bytes, tuple[bytes, str]] = {}
        self._layout = KeyLayout(prefix, is_spread=target.is_cluster)
        self._sessions = Sessions(target, self._layout)
        self._loads = Loads(self._layout, self._sessions)
        self._is_begun = self._closed = False
        self._first: ServerInfo | None = None
        self._last = ServerInfo()
        self._entries = 0  # The result of the last `Size`.
        watch(self, lambda backend: backend.tasks.leave_to_parent())

    def __repr__(self) -> str:
        return f"Redis at {self.target}"

    # -- opening and closing ---------------------------------------------------------------------

    @property
    def is_closed(self) -> bool:
        return self._closed

    async def start(self) -> None:
        if self._first is None:  # Another caller may be about to fail.
            self._is_begun = False
        await self._begun()

    async def ready(self) -> None:
        await self._begun()

    def reopen(self) -> None:
        self._closed = False

    async def _begun(self) -> RedisSession:
        """Return the caller's session. The first call learns whether the servers evict."""
        self.require_open()
        session = self._sessions.here()
        if not self._is_begun:
            self._is_begun = True  # Until then, other calls assume that they do.
            try:
                await self._refresh_info(session)
            except BaseException:
                self._is_begun = False
                raise
        return session

    async def close(self) -> None:
        self._closed, self._is_begun = True, False
        try:
            await self.tasks.cancel()
        finally:
            await self._sessions.close()

    async def _refresh_info(self, session: RedisSession) -> None:
        """Fetch the statistics of the primaries. In a cluster, one that responds is enough."""
        buckets = _one_bucket_each(await session.router.fresh_owners())
        calls: list[Call] = [(each, ("INFO",)) for each in buckets]
        outcomes = await session.router.outcomes(calls, is_read=True)
        infos = []
        for outcome in outcomes:
            if isinstance(outcome, bytes):
                infos.append(parse_info(outcome.decode(errors="replace")))
            elif isinstance(outcome, ConfigError) and "ACL" in str(outcome):
                infos.append(ServerInfo())  # It assumes that the server evicts.
            elif isinstance(outcome, CacheError) and not isinstance(outcome, RejectedError):
                raise outcome
        if not infos and isinstance(outcomes[0], CacheError):
            raise outcomes[0]
        # A slot migration may lose records, which has the same effect as eviction.
        info = total(infos)
        self._last = replace(info, may_evict=info.may_evict or self.target.is_cluster)
        self._first = self._first or self._last

    def totals(self) -> Totals:
        """Return the figures of the last `Size`. All but its result cover the whole servers."""
        first, last = self._first or self._last, self._last
        expired = max(0, last.expired - first.expired)
        evicted = max(0, last.evicted - first.evicted)
        return Totals(self._entries, last.data_bytes, expired, evicted)

    # -- addresses -------------------------------------------------------------------------------

    def locate(self, name: str, key: bytes) -> At:
        return name, key, self._layout.bucket_of(name_of(key))

    def parts(self, name: str) -> Sequence[At]:
        return [(name, b"", 0)]

    def part_of(self, at: At) -> int:
        return at[2]

    def era(self, at: At) -> None:
        """See `Backend.era`."""

    def rules(self, name: str) -> Rules:
        return Rules()

    def check_size(self, size: int) -> None:
        check_size(size, VALUE_BYTES_MAX)

    # -- reads -----------------------------------------------------------------------------------

    def peek(self, name: str, key: Key) -> bytes | None:
        return UNKNOWN  # type: ignore[no-any-return]

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        return [UNKNOWN] * len(keys)

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        places = [self.locate(name, encode_key(key)) for key in keys]
        session = await self._begun()
        if len(places) == 1:
            command = ("GET", self._layout.names(places[0])[0])
            values = [await session.router.one(places[0][2], command, is_read=True)]
        else:
            values = await self._read(session, places, is_checked=False)
        if self._last.may_evict:  # The server may have evicted the records of a value's tags.
            tagged = [index for index, value in enumerate(values) if value and value[:1] == TAGGED]
            again = await self._read(session, [places[index] for index in tagged], is_checked=True)
            for index, value in zip(tagged, again, strict=True):
                values[index] = value
        return [value and without_tags(value) for value in values]

    async def _read(
        self, session: RedisSession, places: Sequence[At], *, is_checked: bool
    ) -> list[Any]:
        calls: list[Call] = []
        for some in (groups := _by_bucket(places)):
            names = [self._layout.names(at)[0] for at in some]
            script: Command = (
                "EVALSHA",
                READ.digest,
                len(names),
                *names,
                self._layout.bases[some[0][2]],
            )
            calls.append((some[0][2], script if is_checked else ("MGET", *names)))
        found: dict[At, Any] = {}
        replies = await session.router.many(calls, is_read=True) if calls else []
        for some, values in zip(groups, replies, strict=True):
            found.update(zip(some, values, strict=True))
        return [found[at] for at in places]

    # -- operations ------------------------------------------------------------------------------

    def _translated(self, operation: Operation[Any]) -> Translated:
        if (translate := TRANSLATIONS.get(type(operation))) is None:
            feature = "rate limits" if isinstance(operation, Hit) else type(operation).__name__
            raise lacking(repr(self), feature)
        return translate(self._layout, operation)

    async def run(self, operation: Operation[R]) -> R:
        result: Any
        if isinstance(operation, BeginLoad):
            result = await self._loads.begin(await self._begun(), operation)
        elif isinstance(operation, EndLoad):
            result = await self._loads.end(await self._begun(), operation)
        elif isinstance(operation, ReserveLoad):
            result = await self._loads.reserve(await self._begun(), operation)
        else:
            call, result_of = self._translated(operation)
            router = (await self._begun()).router
            result = result_of(await router.one(*call, is_read=not operation.writes))
        return result  # type: ignore[no-any-return]

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        translated = list(map(self._translated, operations))
        is_read = not any(one.writes for one in operations)
        router = (await self._begun()).router
        replies = await router.outcomes([call for call, _ in translated], is_read=is_read)
        return [
            reply if isinstance(reply, CacheError) else result_of(reply)
            for (_, result_of), reply in zip(translated, replies, strict=True)
        ]

    def send(self, operation: Operation[R]) -> None:
        if isinstance(operation, EndLoad):
            self._loads.give_up(operation.attempt)

    def marks(self, *places: At) -> Mapping[At, int]:
        self.require_open()
        return {}

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        await sleep(seconds)  # The server sends no signals.

    # -- all keys --------------------------------------------------------------------------------

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        return [(one, await self._run_wide(await self._begun(), one)) for one in operations]

    async def _run_wide(self, session: RedisSession, operation: Operation[Any]) -> object:
        match operation:
            case Size():
                self._entries = sum([len(page) async for page in self.pages("")])
                await self._refresh_info(session)
                return self.totals(), math.inf
            case Clear(at, _, prefix):
                await self._revoke_loads(session, prefix)
                pages = self.pages(prefix.decode())
                return sum([await self._remove(at[0], page) async for page in pages]), None
            case RevokeLoads(_, prefix):
                await self._revoke_loads(session, prefix)
                return None
            case Invalidate(_, tags):
                return await self._invalidate(session, tags), False
            case _:
                raise lacking(repr(self), type(operation).__name__)

    async def pages(self, prefix: str) -> AsyncIterator[list[bytes]]:
        """Yield the encoded keys that begin with `prefix`, each once, a page at a time."""
        session = await self._begun()
        # A key of another type is another program's.
        filters = ("MATCH", self._layout.pattern(prefix), "COUNT", SCAN_COUNT, "TYPE", "string")
        seen: set[Key] = set()  # SCAN may return a key twice.
        owners, scanned = await session.router.fresh_owners(), None
        while owners != scanned:  # A cursor means nothing to a server that has taken over.
            for bucket in _one_bucket_each(owners):
                cursor = None
                while cursor != b"0":
                    command = ("SCAN", cursor or 0, *filters)
                    cursor, names = await session.router.one(bucket, command, is_read=True)
                    found = (self._layout.key_of(name) for name in names)
                    page = [key for key in found if key is not None and has_prefix(key, prefix)]
                    fresh = [key for key in dict.fromkeys(page) if key not in seen]
                    seen.update(fresh)
                    if fresh:
                        yield list(map(encode_key, fresh))
            owners, scanned = session.router.owners.table or owners, owners

    async def _remove(self, name: str, keys: list[bytes]) -> int:
        groups = _by_bucket([self.locate(name, key) for key in keys])
        done = await run_each(self, [Removals(some[0], list(map(Remove, some))) for some in groups])
        return sum(one is not None for some in done for one in some)

    async def _revoke_loads(self, session: RedisSession, prefix: bytes) -> None:
        starts = name_of(b"s" + prefix), name_of(b"b" + prefix)
        calls: list[Call] = [
            (bucket, ("EVALSHA", DISCARD_LOADS.digest, 1, base + REGISTER, base, *starts))
            for bucket, base in enumerate(self._layout.bases)
        ]
        await session.router.many(calls)

    async def _invalidate(self, session: RedisSession, gone: tuple[str, ...]) -> int:
        """The script is atomic in each bucket, so a concurrent load is either removed or not stored."""
        removed, buckets = 0, list(range(len(self._layout.bases)))
        while buckets and gone:
            bases = [self._layout.bases[bucket] for bucket in buckets]
            calls: list[Call] = [
                (
                    bucket,
                    ("EVALSHA", INVALIDATE.digest, 1, base + REGISTER, base, TAG_NAMES_MAX, *gone),
                )
                for bucket, base in zip(buckets, bases, strict=True)
            ]
            replies = await session.router.many(calls)
            removed += sum(count for count, _ in replies)
            buckets = [each for each, (_, more) in zip(buckets, replies, strict=True) if more]
        return removed


def _by_bucket(places: Sequence[At]) -> list[list[At]]:
    """Return the addresses in groups that one command can take."""
    buckets: dict[int, list[At]] = {}
    for at in places:
        buckets.setdefault(at[2], []).append(at)
    return [
        own[first : first + KEYS_MAX]
        for own in buckets.values()
        for first in range(0, len(own), KEYS_MAX)
    ]


def _one_bucket_each(owners: Table) -> list[int]:
    """Return a bucket of each primary, as the address of a command without a key."""
    return list({owner: bucket for bucket, owner in enumerate(owners)}.values())
