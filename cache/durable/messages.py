"""The requests that callers send to the owner of a shard, and its answer. Pure.

The name in `target` selects the shard. A caller may repeat any request. `operation` is the same in all
attempts, and the owner remembers the result under it. `is_step` marks the request of a stored run.
A full store accepts such requests for longer, so that the run can end.
"""

from __future__ import annotations

from typing import Final

import msgspec

from cache.durable.records import RunRecord
from cache.durable.values import Failure


class _Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    target: str
    """The id of a run, or the class and id of an entity."""


class Submit(_Request, frozen=True, tag=1):
    """Record a run, unless one has this id."""

    task: str
    version: int
    arguments: bytes
    queue: str | None
    is_keyed: bool
    delay: float
    is_step: bool = False


class Watch(_Request, frozen=True, tag=2):
    """Return the record of a run, after waiting up to `wait` seconds for its end."""

    wait: float


class Send(_Request, frozen=True, tag=3):
    """Give a run a signal."""

    operation: str
    is_keyed: bool
    name: str
    value: bytes
    is_step: bool = False


class Cancel(_Request, frozen=True, tag=4):
    """Cancel a run."""

    operation: str
    is_keyed: bool


class Retry(_Request, frozen=True, tag=5):
    """Continue a run that has failed, or whose code had changed."""

    operation: str
    is_keyed: bool


class CallEntity(_Request, frozen=True, tag=6):
    """Run one turn of an entity."""

    operation: str
    is_keyed: bool
    method: str
    arguments: bytes
    is_reply_pinned: bool
    """Whether a repetition must get the first reply even if the turn changed nothing."""
    is_step: bool = False


Request = Submit | Watch | Send | Cancel | Retry | CallEntity


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """The final outcome of a request. Errors that a retry may cure are raised instead."""

    value: bytes = b""
    failure: Failure | None = None
    run: RunRecord | None = None

    def check(self) -> Answer:
        """Return this answer, or raise its failure."""
        if self.failure is not None:
            raise self.failure.rebuild()
        return self


REQUESTS: Final = msgspec.msgpack.Decoder(Request)
ANSWERS: Final = msgspec.msgpack.Decoder(Answer)
