"""A log names exactly the rows that a replica lacks, or says that it cannot."""

from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.placement.table import NONCE_BITS
from cache.cluster.replication.history import EMPTY, MARK_BYTES, REPLY_SECONDS, UNKNOWN, History
from cache.cluster.replication.messages import WriteId
from cache.store.changes import EntryChange, mark_of


def _change(key):
    return EntryChange("users", b"%d" % key, key)


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 20)), max_size=60), st.integers(2, 30))
def test_a_log_names_what_follows_each_position_or_nothing(steps, room):
    history, version, records = History(EMPTY, 0.0, room * MARK_BYTES), 1, []
    for is_new_epoch, key in steps:
        version += is_new_epoch
        history.append(version << NONCE_BITS, [_change(key)])
        records.append((history.position, version, mark_of(_change(key))))
    for index, position in enumerate([EMPTY, *(one[0] for one in records)]):
        missed = history.missed_at(position)
        assert missed is None or set(missed) == {one[2] for one in records[index:]}
    for since in range(version + 1):
        written = history.written_since(since, history.number)
        assert written is None or set(written) == {one[2] for one in records if one[1] > since}
    assert history.missed_at(history.position) == []


def test_a_replica_with_another_history_needs_the_whole_partition():
    history = History(EMPTY, 0.0, 1 << 20)
    history.append(1, [_change(1)])
    history.append(3, [_change(2)])
    assert [history.missed_at(one) for one in [(1, 2), (2, 2), UNKNOWN]] == [None] * 3


def test_a_result_stays_until_its_caller_has_it_and_a_late_attempt_never_runs():
    history = History(EMPTY, 0.0, 1 << 20)
    history.remember(WriteId(7, 1, 1), b"first", 0.0)
    history.remember(WriteId(7, 2, 1), b"second", 0.0)
    assert history.result_of(7, 1) == b"first"
    history.remember(WriteId(7, 3, 3), b"third", 0.0)
    assert (history.knows(7, 1), history.result_of(7, 1), history.knows(7, 4)) == (
        True,
        None,
        False,
    )
    history.forget_replies(REPLY_SECONDS + 1)
    assert not history.knows(7, 3)
