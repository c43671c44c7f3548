"""The requests that callers send to the owner of a shard, and that owners send to workers. Pure.

The name in `target` selects the shard. A caller may repeat any request. `operation` is the same in all
attempts, and the owner remembers the result under it. `is_step` marks the request of a stored run.
A full store accepts such requests for longer, so that the run can end.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from cache.durable.placement import Workers
from cache.durable.records import RunRecord
from cache.durable.values import Failure


class _Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    target: str
    """The id of a run, or the class and id of an entity."""


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Lets an owner reject the step of a worker that has lost its run. `replies.py` explains the race."""

    step: str
    """The id of the step, which is the same in every worker."""
    token: int
    """The token of the shard of the step's run."""
    has_predecessor: bool
    """Whether an earlier worker may still send this step."""


class Submit(_Request, frozen=True, tag=1):
    """Record a run, unless one has this id."""

    task: str
    version: int
    arguments: bytes
    queue: str | None
    is_keyed: bool
    delay: float
    is_step: bool = False
    on: Workers | None = None
    priority: int | None = None
    call_id: str = ""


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
    fence: Fence | None = None


class Cancel(_Request, frozen=True, tag=4):
    """Cancel a run."""

    operation: str
    is_keyed: bool
    fence: Fence | None = None


class Retry(_Request, frozen=True, tag=5):
    """Continue a run that has failed, or whose code had changed."""

    operation: str
    is_keyed: bool
    fence: Fence | None = None


class CallEntity(_Request, frozen=True, tag=6):
    """Run one turn of an entity."""

    operation: str
    is_keyed: bool
    method: str
    arguments: bytes
    is_reply_pinned: bool
    """Whether a repetition must get the first reply even if the turn changed nothing."""
    is_step: bool = False
    fence: Fence | None = None


Repeatable = Send | Cancel | Retry | CallEntity
"""The requests whose replies the owner stores."""

Request = Submit | Watch | Repeatable


class ShardResponse(msgspec.Struct, frozen=True, array_like=True):
    """The final outcome of a request. Errors that a retry may cure are raised instead."""

    value: bytes = b""
    failure: Failure | None = None
    run: RunRecord | None = None

    def check(self) -> ShardResponse:
        """Return this response, or raise its failure."""
        if self.failure is not None:
            raise self.failure.rebuild()
        return self


class _ToWorker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    """The random id of a reservation."""


class Reserve(_ToWorker, frozen=True, tag=7):
    """Queue for a slot, at the latest `priority`. Another process at the address of `worker` rejects it."""

    owner: str
    worker: str
    task: str
    on: Workers
    priority: int
    is_suspect: bool
    """Whether another crash would fail the run, see `Workplace.suspects`."""
    may_wait: bool = False
    """Whether the worker holds the request for a while if it has no free slot."""
    lease: float = 0.0
    """The owner's `reservation_lease`, which a deploy may have changed. With 0, the worker uses its own."""
    version: int = 1
    """The version of the run. A worker whose task has an earlier one rejects it."""


class Compute(_ToWorker, frozen=True, tag=8):
    """Call the task in the reserved slot, unless that has happened, and wait a little for its end."""

    call_id: str
    token: int
    version: int
    arguments: bytes


class Release(_ToWorker, frozen=True, tag=9):
    """End a reservation, and cancel its call."""

    may_wait: bool = False
    """Whether the reservation stays, so that the owner can wait for the end of the cancelled call."""


WorkerRequest = Reserve | Compute | Release


class Stage(IntEnum):
    """The state of a reservation; `computing.py` has the transitions. The numbers are on the wire."""

    GONE = 0
    QUEUED = 1
    RESERVED = 2
    RUNNING = 3
    ENDED = 4
    CHANGED = 5
    """The worker's code cannot decode the arguments."""


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """The response of a worker."""

    stage: Stage
    value: bytes = b""
    """The result, or the reason for `CHANGED`."""
    failure: Failure | None = None
    is_leaving: bool = False
    """With `GONE`, whether the worker leaves. It may be gone before the owner has read its last offer."""


REQUESTS: Final = msgspec.msgpack.Decoder(Request | WorkerRequest)
PROGRESS: Final = msgspec.msgpack.Decoder(Progress)
RESPONSES: Final = msgspec.msgpack.Decoder(ShardResponse)
