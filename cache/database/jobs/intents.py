"""Intents: submits that wait for a commit in the application's own database.

No transaction spans both databases. So a submit leaves an intent before that commit, and settles it after the
commit or the rollback. An intent that its process no longer renews becomes a failed run, because only the
application's rows can tell whether it should execute.
"""

from __future__ import annotations

from typing import ClassVar, Final

import msgspec

from cache.database.jobs import marks, transitions
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import RunState
from cache.database.jobs.tables import Tables, encode
from cache.database.jobs.values import Failure
from cache.errors import Fatal

IN_DOUBT: Final = (
    "its submitter has ended or lost contact inside the transaction that submits it; retry the run if that"
    " transaction has committed, and purge it otherwise"
)


class _StoredIntent(msgspec.Struct, frozen=True, array_like=True):
    limit: str
    """The name of the mark that ends it."""
    submit: Submit


class Intend(Operation[None], frozen=True):
    """Store an intent for `keep` seconds. A submit that would be refused now is refused here."""

    adds_work: ClassVar[bool] = True

    id: str
    """That of the failed run. It differs from a key, which must stay free for a repeated request."""
    submit: Submit
    keep: float

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        self.submit.check(tables)
        _take(tables, self.id)
        _put(tables, self.id, self.submit, self.keep)


class Extend(Operation[None], frozen=True):
    """Keep an intent for `keep` further seconds, if it is still there."""

    wakes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    id: str
    keep: float

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if (submit := _take(tables, self.id)) is not None:
            _put(tables, self.id, submit, self.keep)


class Settle(Operation[str | None], frozen=True):
    """End an intent: with its submit after a commit, or with None after a rollback."""

    id: str
    submit: Submit | None

    def apply(self, tables: Tables) -> str | None:
        """See `Operation.apply`. A submit that is refused leaves its intent."""
        if (doubt := tables.by_id(self.id)) is not None and (
            doubt.state is not RunState.FAILED or doubt.details.starts
        ):
            return self.id  # An operator has retried it.
        other = None if self.submit is None else self.submit.apply(tables)
        _take(tables, self.id)
        if doubt is not None:
            transitions.remove(tables, doubt)
        return other


def give_up(tables: Tables, intent: str) -> bool:
    """Turn an intent into a failed run; return False if it was settled."""
    if (submit := _take(tables, intent)) is None:
        return False
    extras = msgspec.structs.replace(submit.extras, unique="")
    msgspec.structs.replace(submit, id=intent, is_keyed=False, extras=extras).insert(tables)
    run = tables.known(intent)
    run.details.failure = Failure.of(Fatal(IN_DOUBT))
    transitions.end(tables, run, RunState.FAILED)
    return True


def _put(tables: Tables, intent: str, submit: Submit, keep: float) -> None:
    limit = marks.limit_at(tables.now + keep, intent)
    marks.put(tables, marks.INTENT + intent, encode(_StoredIntent(limit, submit)))
    marks.put(tables, limit, (marks.INTENT + intent).encode())


def _take(tables: Tables, intent: str) -> Submit | None:
    if (found := marks.get(tables, name := marks.INTENT + intent)) is None:
        return None
    stored = msgspec.msgpack.decode(found, type=_StoredIntent)
    marks.remove(tables, stored.limit, name.encode())
    tables.write("DELETE FROM jobs_receipts WHERE id = ?", (name,))
    return stored.submit
