"""`Uncommitted`: one function's results and invalidations inside Django's open transactions.

A call reserves its key before it runs the function, and the commit stores the result if that reservation
still holds. Every write or invalidation of the key ends the reservation, so it also shows whether the
transaction may use the result again.

Only Django's commit hooks keep the records alive. A rollback drops the hooks, and so the records.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any  # Django's connections, blocking caches, and values of every type
from weakref import WeakValueDictionary, ref

from cache.decorator.plan import Call, Plan
from cache.features.loads.flights import Loaded
from cache.runtime.transactions import after_commits
from cache.values.keys import Key

Place = tuple[tuple[int, ...], Key]
"""The identities of the connections that are inside `atomic`, and a key."""


@dataclass
class Result:
    """A result that waits for the commit."""

    loaded: Loaded[Any]
    tags: tuple[str, ...]
    reservation: object
    made_at: float
    hooks: list[ref[Any]] = field(default_factory=list)
    is_stored: bool = False


class Uncommitted:
    """Keeps what the transactions of all threads have done with one function.

    Args:
        cache: the blocking cache. One of another library has no reservations, so nothing is kept or stored.
        report: gets the errors of a commit hook, which must not make the transaction look failed.
    """

    def __init__(self, cache: Any, report: Callable[[Exception], None]) -> None:
        self._cache = cache
        self._report = report
        self._results: WeakValueDictionary[Place, Result] = WeakValueDictionary()
        self.removals: WeakValueDictionary[tuple[int, Key | None], Any] = WeakValueDictionary()
        """The first hook of a connection that removes a key's value. The key None stands for all."""

    def load(
        self,
        connections: Sequence[Any],
        plan: Plan,
        call: Call,
        run: Callable[[], Loaded[Any]],
        replaced: Callable[[], object] | None,
    ) -> Any:
        """Return the transaction's result for a call, or else that of `run`.

        `replaced` makes it a refresh, and removes the old value if the commit does not store the new one.
        """
        place, tags = (tuple(map(id, connections)), call.key), tuple(plan.tags(call))
        if replaced is None and (kept := self._kept(place, plan)) is not None:
            return kept.value
        self._results.pop(place, None)
        reservation = self._reserve(call.key, tags)
        loaded = run()
        made_at = plan.settings.clock.monotonic()
        result = Result(loaded, loaded._tags_with(tags), reservation, made_at)
        if reservation is not None and loaded.store:
            self._results[place] = result
            store = partial(self._guarded, partial(self._store, place, plan, result))
            result.hooks = after_commits(connections, store)
        if replaced is not None:
            self.remove_at_commit(connections, call.key, lambda: result.is_stored or replaced())
        return loaded.value

    def remove_at_commit(
        self, connections: Sequence[Any], key: Key | None, remove: Callable[[], object]
    ) -> None:
        """Call `remove` at each commit, because until then others can store a value from the old rows."""
        for connection in connections:
            hook = partial(self._guarded, remove)
            self.removals.setdefault((id(connection), key), hook)
            connection.on_commit(hook)

    def has_changed(self, connections: Sequence[Any], key: Key) -> bool:
        """Return whether these transactions have invalidated or refreshed `key`."""
        return any((id(one), name) in self.removals for one in connections for name in (key, None))

    def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        return self._cache._reserve(key, tags) if hasattr(self._cache, "_reserve") else None

    def _kept(self, place: Place, plan: Plan) -> Loaded[Any] | None:
        result = self._results.get(place)
        if result is None or not all(hook() for hook in result.hooks):
            return None
        ttl = _ttl_left(result, plan)
        if isinstance(ttl, float) and ttl <= plan.settings.grace:
            return None
        return result.loaded if self._reserve(place[1], result.tags) == result.reservation else None

    def _store(self, place: Place, plan: Plan, result: Result) -> None:
        if self._results.get(place) is not result:  # A later result has replaced it.
            return
        del self._results[place]
        ttl = _ttl_left(result, plan)
        if not isinstance(ttl, float) or ttl > 0:
            result.is_stored = self._cache._store_reserved(
                place[1], result.reservation, result.loaded.value, ttl, result.tags
            )

    def _guarded(self, action: Callable[[], object]) -> None:
        try:
            action()
        except Exception as error:  # noqa: BLE001  # See `report`.
            self._report(error)


def _ttl_left(result: Result, plan: Plan) -> Any:
    ttl, age = result.loaded.ttl, plan.settings.clock.monotonic() - result.made_at
    return ttl - age if isinstance(ttl, float) else ttl
