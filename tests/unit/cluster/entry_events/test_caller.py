"""The order in which a reader delivers events and gaps."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cache.cluster.entry_events.caller import ALL, EntryEvents, _Source
from cache.cluster.entry_events.log import EVENT_BEGINS, EVENT_UPDATED
from cache.cluster.entry_events.messages import EntryChanges
from cache.cluster.ids import MemberId
from cache.features.events import EntryEvent, EventsMissed


def answer(*timestamps: int, missed: int = 0, owned: int = 1, unread: int = 0) -> EntryChanges:
    count = len(timestamps)
    return EntryChanges(
        journal=1,
        sequence=count,
        latest=count + unread,
        missed=missed,
        owned=owned,
        sequences=list(range(1, count + 1)),
        kinds=[EVENT_UPDATED] * count,
        keys=[b"sk"] * count,
        values=[None] * count,
        timestamps=list(timestamps),
        member="m#1",
    )


async def test_a_gap_without_events_precedes_the_next_events_of_its_member() -> None:
    events = EntryEvents(Mock(), kinds=None, key=None, prefix=None, include_value=False, after=None)
    source = events._sources[MemberId("m#1")] = _Source(ALL)

    events._receive(source, answer(missed=-1))
    events._receive(source, answer(7))
    events._end_round()

    delivered = [event for _, _, event in events._queue]
    assert [EventsMissed(None), EntryEvent("updated", "k", None)] == delivered


@pytest.mark.parametrize("reply", [None, answer(missed=-1)], ids=["silent", "log lost"])
async def test_a_gap_in_the_log_of_a_former_owner_precedes_the_events_of_the_next(
    reply: EntryChanges | None,
) -> None:
    access = Mock()
    access.router.clock.monotonic.return_value = 0.0
    events = EntryEvents(access, kinds=None, key=None, prefix=None, include_value=False, after=None)
    former = events._sources[MemberId("m#1")] = _Source(1, owned=1)
    owner = events._sources[MemberId("m#2")] = _Source(1)
    moved = replace(answer(6, 7), kinds=[EVENT_BEGINS, EVENT_UPDATED], keys=[b"m#1", b"sk"])

    events._receive(owner, moved)
    events._end_round()
    events._receive(former, reply)
    events._end_round()

    delivered = [event for _, _, event in events._queue]
    assert [EventsMissed(None), EntryEvent("updated", "k", None)] == delivered[:2]
    assert former.is_gapless, "a later move needs no gap"


async def test_a_member_that_leaves_before_its_log_is_read_leaves_a_gap() -> None:
    """It has handed over its partitions, and its log is longer than one response."""
    access = Mock()
    access.router.addresses = {}
    events = EntryEvents(access, kinds=None, key=None, prefix=None, include_value=False, after=None)
    source = events._sources[MemberId("m#1")] = _Source(ALL)

    events._receive(source, answer(7, owned=0, unread=1))
    events._follow_members(at_start=False)

    delivered = [event for _, _, event in events._queue]
    assert [EntryEvent("updated", "k", None), EventsMissed(None)] == delivered
