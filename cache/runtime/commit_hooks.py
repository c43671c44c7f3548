"""Hooks of Django's commit that run even if an earlier hook raises.

Django drops the hooks after one that raises, although their transaction has committed. A submit or an
invalidation would be lost with them. So each hook before one of ours is enclosed in its place in the list.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import Any  # Any: Django's connections
from weakref import ref

Action = Callable[[], object]


def on_commit(connection: Any, action: Action) -> Action:
    """Call `action` when the open transaction has committed. Return the hook, which a rollback drops."""
    entries = connection.run_on_commit
    first = len(entries)
    while first and not isinstance(entries[first - 1][1], _Hook):
        first -= 1
    owed = entries[first - 1][1].owed if first else []
    for index in range(first, len(entries)):
        savepoints, earlier, is_robust = entries[index]
        entries[index] = savepoints, _Hook(earlier, owed, is_robust=is_robust), is_robust
    hook = _Hook(action, owed, is_robust=False)
    owed.append(ref(hook))
    hook.position = len(owed)
    connection.on_commit(hook)
    return hook


class _Hook:
    """Calls a function. If that ends Django's list, it calls our later hooks first."""

    def __init__(self, action: Action, owed: list[ref[_Hook]], *, is_robust: bool) -> None:
        update_wrapper(self, action, updated=())
        self.action, self._is_robust = action, is_robust
        self.owed, self.position = owed, len(owed)
        """Our hooks of this transaction, and the index of the first that comes after this one."""

    def __call__(self) -> None:
        try:
            self.action()
        except BaseException as error:
            if not (self._is_robust and isinstance(error, Exception)):
                self._call_later_ones(error)
            raise

    def _call_later_ones(self, error: BaseException) -> None:
        for reference in self.owed[self.position :]:
            if (hook := reference()) is not None:
                try:
                    hook.action()
                except Exception as later:  # noqa: BLE001  # The first error is raised.
                    notes = getattr(later, "__notes__", ())
                    error.add_note(" ".join([f"A later hook has failed too: {later}", *notes]))
