"""The collections on bytes, which the Redis port uses, against Python's own."""

import math
from contextlib import closing
from random import Random

import pytest

from cache import WrongTypeError
from cache.features.collections.rows import HashRows, ListRows, SetRows, SortedSetRows
from cache.store.addresses import locate
from cache.store.header import Header
from cache.store.rows import Rows
from cache.store.settings import StoreSettings
from cache.store.shards import in_memory

AT, OTHER, NOW = locate("resp:0", b"sone"), locate("resp:0", b"stwo"), 100.0
NAMES = [b"", b"\0", b"a", b"a\0", b"b", b"\xff" * 9, *(b"long name %d" % one for one in range(6))]


@pytest.fixture
def rows():
    with closing(in_memory()) as connection:
        yield Rows(connection, 0, Header(), StoreSettings(), 1, lambda _: True)


def item_count(rows):
    return rows.run("select count(*) from items").get


@pytest.mark.parametrize("seed", range(5))
def test_a_list_is_like_pythons(rows, seed):
    random, model = Random(seed), []
    for _ in range(400):
        held, (value, pivot) = ListRows(rows, AT, NOW), random.choices(NAMES, k=2)
        index, stop, flag = random.randint(-9, 9), random.randint(-9, 30), random.random() < 0.5
        match random.randrange(12):
            case 0 | 1 | 2:
                model = [pivot, value, *model] if flag else [*model, value, pivot]
                assert held.push([value, pivot], left=flag) == len(model)
            case 3:
                popped = [model.pop(0 if flag else -1) for _ in model[:2]]
                assert held.pop(2, left=flag) == popped
            case 4:
                is_there = -len(model) <= index < len(model)
                assert held.set(index, value) == is_there
                if is_there:
                    model[index] = value
            case 5:
                found = [at for at, one in enumerate(model) if one == value]
                gone = found[index:] if index < 0 else found[: index or None]
                model = [one for at, one in enumerate(model) if at not in gone]
                assert held.remove(value, index) == len(gone)
            case 6:
                held.trim(index, stop)
                model = model[index:stop]
            case _:
                assert held.insert(pivot, value, after=flag) == (pivot in model)
                if pivot in model:
                    model.insert(model.index(pivot) + flag, value)
        assert (held.values(), held.values(index, stop)) == (model, model[index:stop])
        assert len(held) == item_count(rows) == len(model)


@pytest.mark.parametrize("seed", range(5))
def test_a_sorted_set_is_like_a_sorted_list(rows, seed):
    random, model, scores = Random(seed), {}, [-math.inf, -1.5, 0.0, 1.0, 1e300, math.inf]
    for _ in range(200):
        held, name = SortedSetRows(rows, AT, NOW), random.choice(NAMES)
        low, high = random.choices(scores, k=2)
        if random.random() < 0.3:
            assert held.discard([name, name]) == (model.pop(name, None) is not None)
        else:
            assert held.put({name: low}) == (name not in model)
            model[name] = low
        ordered = sorted(model, key=lambda one: (model[one], one))
        within = [one for one in ordered if low <= model[one] <= high]
        assert [held.rank(one) for one in ordered] == list(range(len(model)))
        assert [one.name for one in held.slice(-3, -1, reverse=True)] == ordered[::-1][-3:-1]
        assert [one.name for one in held.by_score((low, high), offset=1)] == within[1:]
        assert held.count((low, high)) == len(within)
        assert [one.name for one in held.by_name((b"a", name))] == sorted(
            one for one in model if b"a" <= one < name
        )


@pytest.mark.parametrize("count", [1, 2, 100])
def test_a_scan_returns_each_item_once(rows, count):
    held = HashRows(rows, AT, NOW)
    held.put(dict.fromkeys(NAMES, b"value"))
    found, first = [], b""
    while first is not None:
        more, first = held.page(first, count, 1 << 20)
        found += more
    assert [one.name for one in found] == sorted(NAMES)


@pytest.mark.parametrize("size", [10, 3000])
def test_a_set_pops_each_member_once(rows, size):
    held, members = SetRows(rows, AT, NOW), [b"%04d" % one for one in range(size)]
    assert held.add(members * 2) == size
    assert len({one.name for one in held.sample(5, 0)}) == 5
    assert len(held.sample(20, 0, repeats=True)) == 20
    popped = [one for seed in range(4) for one in held.pop(size // 3, seed)]
    assert popped != members == sorted(popped)
    assert rows.get(AT, NOW) is None


def test_a_copy_replaces_its_target_and_keeps_the_expiry(rows):
    ListRows(rows, AT, NOW, ttl=5).push([b"a", b"b"])
    SetRows(rows, OTHER, NOW).add([b"c"])
    rows.copy(rows.get(AT, NOW), OTHER, NOW)
    rows.remove(AT, NOW)
    assert ListRows(rows, OTHER, NOW).values() == [b"a", b"b"]
    assert (rows.get(OTHER, NOW).expiry, item_count(rows)) == (NOW + 5, 2)
    with pytest.raises(WrongTypeError):
        rows.put(AT, rows.get(OTHER, NOW).value, math.inf, (), NOW)


@pytest.mark.parametrize("end", ["put", "remove", "purge", "evict"])
def test_the_items_and_their_bytes_go_with_the_entry(rows, end):
    HashRows(rows, AT, NOW, ttl=5).put(dict.fromkeys(NAMES, bytes(1000)))
    assert rows.totals_of(AT[0]).bytes > 1000 * len(NAMES)
    {
        "put": lambda: rows.put(AT, b"\0", math.inf, (), NOW),
        "remove": lambda: rows.remove(AT, NOW),
        "purge": lambda: rows.purge(NOW + 5, 10),
        "evict": lambda: rows.evict([(AT[0], AT[2], rows.get(AT, NOW).version)], NOW),
    }[end]()
    assert item_count(rows) == 0
    assert rows.totals_of(AT[0]).bytes < 200


def test_a_large_collection_ends_at_once_and_is_purged_in_steps(rows):
    SetRows(rows, AT, NOW).add(b"%d" % one for one in range(3000))
    rows.remove(AT, NOW)
    SetRows(rows, AT, NOW).add([b"7"])
    assert SetRows(rows, AT, NOW).members() == [b"7"]
    assert item_count(rows) > 1000
    while rows.has_due(NOW):
        assert rows.purge(NOW, 256)
    assert (item_count(rows), SetRows(rows, AT, NOW).members()) == (1, [b"7"])


def test_a_change_costs_the_same_in_a_large_collection(rows):
    def steps(size):
        rows.remove(AT, NOW), rows.remove(OTHER, NOW)
        ListRows(rows, AT, NOW).push([b"value"] * size)
        SortedSetRows(rows, OTHER, NOW).put({b"%d" % one: one for one in range(size)})
        counted, connection = [], rows.run("").connection
        connection.set_progress_handler(lambda: bool(counted.append(1)), 10)
        queue, board = ListRows(rows, AT, NOW), SortedSetRows(rows, OTHER, NOW)
        queue.push([b"new"]), queue.pop(left=True), queue.set(-2, b"other"), queue.trim(1, None)
        board.put({b"7": 0.5}), board.pop(highest=True), board.by_score((3, 5))
        connection.set_progress_handler(None)
        return len(counted)

    assert steps(5000) < 1.5 * steps(20)


@pytest.mark.parametrize("count", [255, 256, 257, 600])
def test_a_large_removal_leaves_the_head_of_what_remains(rows, count):
    values = [b"%d" % one for one in range(700)]
    ListRows(rows, AT, NOW).push(values)
    ListRows(rows, OTHER, NOW).push(values[count:])

    assert count == ListRows(rows, AT, NOW).trim(count, None)

    assert values[count:] == ListRows(rows, AT, NOW).values()
    assert rows.get(OTHER, NOW).value == rows.get(AT, NOW).value
    assert 2 * (700 - count) == item_count(rows)
