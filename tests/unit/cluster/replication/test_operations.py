"""A replica keeps the results of exactly those operations that callers may retry."""

from __future__ import annotations

from itertools import permutations
from random import Random

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cache.cluster.replication.messages import EntryRecord, OperationRecord
from cache.cluster.replication.operations import (
    DROPPED,
    LARGE_RESULT_BYTES,
    MESSAGES_MIN,
    SPAN_BITS,
    Callers,
    OperationIds,
    Operations,
    Unsorted,
)
from cache.cluster.replication.usage import Usage
from cache.cluster.wire.messages import NEVER


def done(
    number: int, key: bytes = b"k", map_name: str = "m", result: bytes | None = b"yes"
) -> OperationRecord:
    return OperationRecord(number, map_name, key, result)


def operations_of(*records: OperationRecord, usage: Usage | None = None) -> Operations:
    operations = Operations(usage or Usage())
    for record in records:
        operations.remember(record)
    return operations


def entry_of(key: bytes, map_name: str = "m") -> EntryRecord:
    return EntryRecord(map_name, key, b"v", 1, 1, NEVER)


# -- what is kept ----------------------------------------------------------------------------


def test_the_rollback_of_a_step_of_a_clear_restores_the_step_before() -> None:
    first, last = (replace(done(7, b""), resume_after=key) for key in (b"a", b""))
    operations = operations_of(first)
    operations.keep_for_rollback(first)
    operations.remember(last)

    for _ in range(2):  # Each key of a step may be a write of its own.
        operations.discard(7)

    assert [first] == operations.all()


def test_the_furthest_step_of_a_clear_stays_whatever_the_order_of_arrival() -> None:
    steps = [replace(done(7, b""), resume_after=key) for key in (b"a", b"bb", b"")]
    for arrived in (*permutations(steps[:2]), *permutations(steps)):
        furthest = steps[len(arrived) - 1]

        operations = operations_of(*arrived)

        assert [furthest] == operations.all()
        assert operations_of(furthest).size_bytes == operations.size_bytes


def test_an_operation_is_kept_with_its_result() -> None:
    """A retry takes effect once, and gets the answer of the first attempt."""
    operations = operations_of(done(1))

    assert done(1) == operations.get(1)
    assert operations.get(2) is None


def test_a_result_without_effect_outlasts_its_owner_only_if_it_was_replicated() -> None:
    operations = operations_of()
    operations.remember_unchanged(done(1))
    operations.take_unsent([(done(1).map, done(1).key)])
    operations.remember_unchanged(done(2))
    operations.remember_unchanged(done(3))
    operations.remember(done(3, result=b"ran again"))

    assert [1, 3] == [one.id for one in operations.to_pass_on(0.0)]
    assert [1, 3] == [one.id for one in operations.without_unsent([1, 2, 3, 4])]
    operations.discard_unsent()
    assert [1, 3] == [one.id for one in operations.all()]


def test_an_expired_result_without_effect_leaves_no_key() -> None:
    operations = operations_of()
    operations.remember_unchanged(done(1))

    operations.rotate()
    assert operations.is_unsent(done(1))
    operations.rotate()
    assert not operations.unsent


def test_a_plain_write_is_kept_by_its_key() -> None:
    """It has no result, and there are many of them."""
    operations = operations_of(done(1, result=None))

    assert OperationRecord(1, "", b"k", None) == operations.get(1)


def test_an_undone_operation_is_forgotten() -> None:
    """A retry is to have its effect; forgetting what is unknown is harmless."""
    usage = Usage()
    operations = operations_of(done(1), usage=usage)

    operations.discard(1)
    operations.discard(1)

    assert operations.get(1) is None
    assert 0 == usage.bytes == usage.result_bytes


def test_operations_travel_with_the_entries_of_their_keys() -> None:
    """A copy that has the effect also knows that it was had."""
    records = [
        done(1),
        done(2, key=b"x"),
        done(3, map_name="other"),
        done(4, key=b"x", result=None),
        done(5, result=None),
    ]
    operations = operations_of(*records)

    about = operations.about([entry_of(b"k")])

    assert [1, 5] == [operation.id for operation in about]


def test_what_a_caller_does_not_ask_for_again_is_forgotten() -> None:
    """The operations of other callers are kept."""
    callers, usage = Callers(), Usage()
    other = 1 << SPAN_BITS
    operations = operations_of(done(3), done(4), done(5), done(other), usage=usage)
    bytes_before = usage.result_bytes

    callers.advance(5)
    operations.discard_finished(callers)

    assert [5, other] == [operation.id for operation in operations.all()]
    assert bytes_before / 2 == usage.result_bytes == usage.bytes


def test_an_operation_outlasts_one_generation_and_not_two() -> None:
    """Its caller may have left without a word."""
    operations = operations_of(done(1))

    operations.rotate()
    operations.remember(done(2))
    assert [1, 2] == [operation.id for operation in operations.all()]
    assert done(1) == operations.get(1)

    operations.rotate()
    assert [2] == [operation.id for operation in operations.all()]

    operations.rotate()
    assert 0 == len(operations) == operations.size_bytes


def test_a_large_result_is_dropped_and_its_operation_stays_done() -> None:
    """Entries need the memory; a small result is not worth it."""
    usage = Usage()
    small, large = done(1), done(2, result=bytes(LARGE_RESULT_BYTES))
    plain = done(3, map_name="", result=None)
    operations = operations_of(small, large, plain, usage=usage)
    before = usage.result_bytes

    operations.drop_results()

    assert [small, replace(large, result=DROPPED), plain] == operations.all()
    assert before - LARGE_RESULT_BYTES + len(DROPPED) == usage.result_bytes


def test_the_results_of_a_copy_that_is_given_up_do_not_count() -> None:
    """Memory is that of copies."""
    usage = Usage()
    operations = operations_of(done(1), done(2), usage=usage)
    assert usage.bytes > 0

    operations.close()

    assert 0 == usage.bytes == usage.result_bytes


# -- many at a time --------------------------------------------------------------------------


class Copy:
    """Copy of a partition, as far as its operations are concerned."""

    def __init__(self, callers: Callers | None = None) -> None:
        self.callers, self.copies = callers or Callers(), {0: self}
        self.unsorted = Unsorted(self.callers, self.copies)
        self.operations = Operations(Usage(), self.unsorted)

    def ids(self) -> list[int]:
        return [operation.id for operation in self.operations.all()]


def test_writes_that_came_together_are_found_one_by_one() -> None:
    """A message may have those of several requests; one that was refused has no number."""
    copy = Copy()

    copy.unsorted.add([(7, [0, 2]), (0, [0]), (20, [0])], [0] * 4, [b"a", b"b", b"c", b"d"])

    assert OperationRecord(9, "", b"b", None) == copy.operations.get(9)
    assert copy.operations.get(8) is None
    assert [7, 9, 20] == copy.ids()


def test_a_write_that_came_with_others_can_be_undone() -> None:
    """A retry is to have its effect."""
    copy = Copy()
    copy.unsorted.add([(7, [0, 1])], [0, 0], [b"a", b"b"])

    copy.operations.discard(7)

    assert [8] == copy.ids()


def test_a_request_whose_numbers_have_other_first_bits_at_its_end_is_found() -> None:
    """Both at its first number and at its last one."""
    first = (1 << SPAN_BITS) - 1
    for number in (first, first + 1):
        copy = Copy()
        copy.unsorted.add([(first, [0, 1])], [0, 0], [b"a", b"b"])
        assert copy.operations.get(number) is not None

    copy = Copy()
    copy.unsorted.add([(first + 1, [0])], [0], [b"b"])
    copy.unsorted.sort_from(first, 2)
    assert first + 1 in copy.operations.recent


def test_a_message_is_kept_until_its_last_write_is_over() -> None:
    """The sets of one message may belong to several calls, and one of them can end before the others."""
    copy = Copy()
    copy.unsorted.add([(7, [0, 1])], [0, 0], [b"a", b"b"])

    copy.callers.advance(8)

    assert [8] == copy.ids()


def test_messages_whose_writes_are_over_are_not_kept() -> None:
    """Those of a caller that is slow stay, whatever comes after them."""
    copy, slow = Copy(), 1 << SPAN_BITS
    copy.unsorted.add([(slow, [0])], [0], [b"slow"])

    for number in range(1, 10 * MESSAGES_MIN):
        copy.callers.advance(number)
        copy.unsorted.add([(number, [0])], [0], [b"k"])

    assert len(copy.unsorted) <= MESSAGES_MIN + 4
    assert [slow, 10 * MESSAGES_MIN - 1] == copy.ids()


# -- what callers say ------------------------------------------------------------------------


def test_the_highest_number_that_a_caller_said_counts() -> None:
    """Requests overtake each other."""
    callers = Callers()

    for over in (5, 9, 3):
        callers.advance(over)

    assert 9 == callers.lowest(5)
    assert 0 == callers.lowest(1 << SPAN_BITS)


def test_a_silent_caller_is_forgotten_after_two_generations() -> None:
    """A late request is refused for as long as it may come."""
    callers = Callers()
    callers.advance(5)

    callers.rotate()
    assert 5 == callers.lowest(3)

    callers.rotate()
    assert 0 == callers.lowest(3)


# -- both sides ------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 9)), max_size=60))
def test_exactly_what_is_under_way_can_be_found(steps: list[tuple[int, int]]) -> None:
    """Whatever begins and ends in which order; the twin is a list of what is not over.

    Steps: 0 begins an operation, and an owner does it; 1 ends one of them; 2 forgets; 3 begins many.
    """
    ids, copy = OperationIds(Random(3)), Copy()
    callers, operations = copy.callers, copy.operations
    under_way: list[int] = []
    for step, which in steps:
        if step == 0:
            under_way.append(ids.begin(1 + which))
            assert ids.lowest() <= min(under_way)
            callers.advance(ids.lowest())
            operations.remember(done(under_way[-1]))
        elif step == 1 and under_way:
            ids.end(under_way.pop(which % len(under_way)))
        elif step == 2:
            operations.discard_finished(callers)
        elif step == 3:
            first, count = ids.begin(1 + which), 1 + which
            under_way.append(first)
            callers.advance(ids.lowest())
            copy.unsorted.add([(first, range(count))], [0] * count, [b"k"] * count)
            if which % 2:
                continue  # Nobody looks before the next step.
        assert all(operations.get(number) is not None for number in under_way)

    while under_way:
        ids.end(under_way.pop())
    for _ in range(3):  # The lowest number lags behind by as many as are under way.
        last = ids.begin()
        callers.advance(ids.lowest())
        ids.end(last)
    operations.discard_finished(callers)
    assert [] == operations.all()
    assert 0 == len(operations) == operations.size_bytes
