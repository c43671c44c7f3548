"""Entities: turns, their atomicity, keys, traits and calls between entities."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Any, NotRequired, TypedDict

import pydantic
import pytest

from cache.database.jobs.values import ArgumentCodec
from cache.durable import (
    App,
    AppConfig,
    Entity,
    KeyConflictError,
    TooLargeError,
    UsageError,
    restart,
    task,
)
from cache.errors import CodecError, ConfigError, ConnectionLostError
from cache.values.shapes import UnknownFields
from tests.unit.durable.worlds import (
    crash,
    deploy,
    elapsed,
    simulate,
    simulate_crashes,
    wait,
)


@dataclass
class Change:
    by: int


class Audited:
    changes: list[Change] = []  # noqa: RUF012  # Each entity gets a copy.

    async def history(self) -> list[Change]:
        return self.changes

    async def _audit(self, by: int) -> None:
        self.changes.append(Change(by))


class Counter(Audited, Entity):
    value: int = 0

    async def increment(self, by: int = 1, *, pause: float = 0.01) -> int:
        before = self.value
        await self._audit(by)
        await wait(pause)
        self.value = before + by
        if self.value < 0:
            raise ValueError(f"{self.id} would be {self.value}")
        return self.value

    async def keep(self, size: int) -> None:
        self.extra = bytes(size) if size else object()


def test_turns_of_one_entity_never_overlap_and_others_do_not_wait() -> None:
    app = App("local://")
    counters = app.entity(Counter)

    async def scenario() -> object:
        calls = [counters[name].increment() for name in ("a", 7) for _ in range(20)]
        return await asyncio.gather(*calls), elapsed(), await counters["7"].increment(0)

    assert ([*range(1, 21)] * 2, 0.2, 20) == simulate(app, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [True, False])
def test_workflows_that_queue_at_a_slow_entity_all_finish(changes: bool) -> None:
    """A turn that began just before its deadline would be cancelled, and so would each next one."""
    app = App("local://")

    class Stock(Entity):
        taken: int = 0

        async def take(self) -> None:
            await wait(4)
            self.taken += changes

        async def count(self) -> int:
            return self.taken

    stocks = app.entity(Stock)

    @app.task
    async def order() -> None:
        await stocks["book"].take()

    async def scenario() -> int:
        runs = [await order.options(delay=number / 2).submit() for number in range(20)]
        async with asyncio.timeout(3 * 20 * 4):
            for run in runs:
                await run.result()
        return await stocks["book"].count()

    assert 20 * changes == simulate(app, scenario)


def test_a_crash_at_any_write_counts_each_call_once() -> None:
    app = App("local://")
    counters = app.entity(Counter)

    async def scenario() -> object:
        values = await asyncio.gather(*(counters["a"].increment() for _ in range(3)))
        return sorted(values), await counters["a"].history(), await counters["b"].history()

    passes = simulate_crashes(app, scenario)

    assert [([1, 2, 3], [Change(1)] * 3, [])] * len(passes) == passes


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda one: one.increment(-9), ValueError, "a would be -4"),
        (lambda one: one.increment(pause=60), TimeoutError, "mark it with @task"),
        (lambda one: one.keep(0), CodecError, r"Counter\.extra cannot be stored"),
        (lambda one: one.keep(990), TooLargeError, "the state of Counter has"),
    ],
    ids=["exception", "slow", "unstorable", "large"],
)
def test_a_failed_turn_changes_nothing(call: Any, error: type[Exception], text: str) -> None:
    app = App("local://", AppConfig(payload_bytes_max=1000))
    counter = app.entity(Counter)["a"]

    async def scenario() -> object:
        await counter.increment(5)
        with pytest.raises(error, match=text):
            await call(counter)
        return await counter.history(), await counter.increment(0)

    assert ([Change(5)], 5) == simulate(app, scenario)


def test_a_key_applies_a_call_once_for_a_day() -> None:
    app = App("local://", AppConfig(keep_keyed=86_400))
    counters = app.entity(Counter)
    keyed = counters.options(key="request-9")

    async def scenario() -> list[int]:
        values = [await keyed["a"].increment(5), await counters["a"].increment()]
        await wait(86_000)
        await crash(app)
        values += [await keyed["a"].increment(5), await keyed["b"].increment(2)]
        with pytest.raises(KeyConflictError, match="request-9"):
            await keyed["a"].increment(6)
        await wait(500)
        return [*values, await keyed["a"].increment(5)]

    assert [5, 6, 5, 2, 11] == simulate(app, scenario)


def test_a_turn_stores_its_runs_together_with_its_state() -> None:
    app, mails = App("local://"), list[int]()

    @app.task
    async def mail(number: int) -> None:
        mails.append(number)

    class Account(Entity):
        count: int = 0

        async def pay(self, *, fails: bool) -> None:
            self.count += 1
            await mail.submit(-1 if fails else self.count)
            assert not fails

    account = app.entity(Account)["a:b"]

    async def scenario() -> object:
        mails.clear()
        await account.pay(fails=False)
        with pytest.raises(AssertionError):
            await account.pay(fails=True)
        await account.pay(fails=False)
        await wait(1)
        runs = [await app.run(one.id).status() for one in (await app.report()).runs()]
        return sorted(set(mails)), [one.state for one in runs]

    passes = simulate_crashes(app, scenario)

    assert [([1, 2], ["done", "done"])] * len(passes) == passes


def test_marked_methods_call_each_other_without_a_deadlock() -> None:
    app = App("local://", AppConfig(bodies_max=1))

    class Player(Entity):
        hits: int = 0

        async def hit(self) -> int:
            self.hits += 1
            return self.hits

        @task
        async def play(self, other: str, left: int) -> list[int]:
            hits = [await self.hit()]
            return hits + await players[other].play(self.id, left - 1) if left else hits

        async def cheat(self) -> int:
            return await players["b"].hit()

    players = app.entity(Player)

    async def scenario() -> list[int]:
        with pytest.raises(
            UsageError, match=r"cannot await Player/b\.hit.*mark the method with @task"
        ):
            await players["a"].cheat()
        return await players["a"].play("b", 3)

    passes = simulate_crashes(app, scenario)

    assert [[1, 1, 2, 2]] * len(passes) == passes


def test_a_marked_method_that_a_turn_may_not_await_is_not_submitted() -> None:
    app = App("local://")

    class Player(Entity):
        @task
        async def play(self) -> None: ...

        async def cheat(self) -> str:
            with pytest.raises(UsageError) as refusal:
                await players["b"].play()
            return str(refusal.value)

    players = app.entity(Player)

    async def scenario() -> None:
        refusal = await players["a"].cheat()

        assert [] == (await app.report()).runs()
        assert "cannot await Player/b.play" in refusal

    simulate(app, scenario)


def test_a_marked_method_must_be_async() -> None:
    def play(self: Entity) -> None: ...

    with pytest.raises(ConfigError, match="define it with async def"):
        task(play)  # type: ignore[type-var]  # This is the mistake.


def test_a_method_that_restarts_stays_with_its_entity() -> None:
    app = App("local://")

    class Reader(Counter):
        @task
        async def read(self, page: str = "last") -> tuple[str, int]:
            count = await self.increment()
            if page == "first":
                return await restart("second")
            if page == "second":
                return await restart(page="last")
            return self.id, count

    readers = app.entity(Reader)

    async def scenario() -> object:
        return await readers["a"].read("first"), await readers["second"].history()

    passes = simulate_crashes(app, scenario)

    assert [(("a", 3), [])] * len(passes) == passes


@pytest.mark.parametrize("name", ["_audit", "value", "missing"])
def test_a_reference_has_only_public_methods(name: str) -> None:
    with pytest.raises(AttributeError, match="is not a public async method"):
        getattr(App("local://").entity(Counter)["a"], name)


def test_an_entity_has_no_constructor() -> None:
    class Built(Entity):
        def __init__(self) -> None: ...

    with pytest.raises(ConfigError, match="give its attributes defaults"):
        App("local://").entity(Built)


def test_an_entity_has_no_slots_because_they_would_not_be_stored() -> None:
    class Cart(Audited, Entity):
        __slots__ = ("items",)

    with pytest.raises(ConfigError, match=r"Cart\.items would not be stored; remove __slots__"):
        App("local://").entity(Cart)


@dataclass
class SignedChange:
    by: int
    author: str = ""


def test_older_code_keeps_new_fields_in_the_attributes_that_it_does_not_change() -> None:
    class Signed(Entity):
        changes: list[SignedChange] = []  # noqa: RUF012  # Each entity gets a copy.

        async def add(self, author: str) -> list[str]:
            self.changes.append(SignedChange(1, author))
            return [one.author for one in self.changes]

    old, new = App("local://"), App("local://")
    Signed.__name__ = "Counter"
    counter, signed = old.entity(Counter)["a"], new.entity(Signed)["a"]

    async def scenario() -> list[str]:
        await signed.add("ada")
        await deploy(new, old)
        assert [Change(1)] == await counter.history()
        await counter.keep(1)
        await deploy(old, new)
        return await signed.add("bob")

    assert ["ada", "bob"] == simulate(new, scenario)


def test_older_code_keeps_the_new_fields_of_each_instance_that_it_changes_or_moves() -> None:
    old, new, unknown = (
        ArgumentCodec(dict[int, list[Change]]),
        ArgumentCodec(dict[int, list[SignedChange]]),
        UnknownFields(),
    )
    stored = new.encode({1: [SignedChange(1, "ada"), SignedChange(1, "bob")]}, "changes", 100)
    value = old.decode(stored, unknown)

    value[2] = [Change(1), value[1].pop(0)]
    value[1][0].by = 5

    expected = {1: [SignedChange(5, "bob")], 2: [SignedChange(1), SignedChange(1, "ada")]}
    assert expected == new.decode(old.encode(value, "changes", 100, unknown))


class Latest(TypedDict):
    change: Change


class SignedLatest(TypedDict):
    change: SignedChange
    note: NotRequired[str]


@pytest.mark.parametrize(
    ("old", "new", "key", "holding"),
    [
        (deque[Change], deque[SignedChange], 0, lambda one: deque([one])),
        (tuple[Change], tuple[SignedChange], 0, lambda one: (one,)),
        (
            OrderedDict[int, Change],
            OrderedDict[int, SignedChange],
            1,
            lambda one: OrderedDict({1: one}),
        ),
        (Latest, SignedLatest, "change", lambda one: {"change": one, "note": "new"}),
    ],
)
def test_older_code_keeps_the_new_fields_in_each_kind_of_container(
    old: Any, new: Any, key: object, holding: Callable[[SignedChange], object]
) -> None:
    older, newer, unknown = ArgumentCodec(old), ArgumentCodec(new), UnknownFields()
    stored = newer.encode(holding(SignedChange(1, "ada")), "changes", 100)
    value = older.decode(stored, unknown)

    value[key].by = 5

    updated = older.encode(value, "changes", 100, unknown)
    assert holding(SignedChange(5, "ada")) == newer.decode(updated)


@pytest.mark.parametrize(
    ("kind", "first", "assigned", "expected"),
    [
        (float, 5.5, 0, 0.0),
        (list[int], [], (1,), [1]),
        (tuple[int, ...], (), [1], (1,)),
    ],
)
def test_older_code_keeps_new_fields_beside_a_value_that_its_annotation_converts(
    kind: Any, first: object, assigned: object, expected: object
) -> None:
    old = make_dataclass("Old", [("value", kind)])
    new = make_dataclass("New", [("author", str, "")], bases=(old,))
    older, newer, unknown = ArgumentCodec(old), ArgumentCodec(new), UnknownFields()
    stored = newer.encode(new(first, "ada"), "data", 100)
    data = older.decode(stored, unknown)

    data.value = assigned

    assert new(expected, "ada") == newer.decode(older.encode(data, "data", 100, unknown))


def test_a_kept_field_does_not_undo_a_change_through_a_validator() -> None:
    class Renamed(pydantic.BaseModel):
        amount: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, data: dict[str, int]) -> dict[str, int]:
            return {"amount": data["by"]} if "by" in data else data

    codec, unknown = ArgumentCodec(Renamed), UnknownFields()
    stored = ArgumentCodec(Change).encode(Change(1), "change", 100)
    value = codec.decode(stored, unknown)

    value.amount = 2

    assert 2 == codec.decode(codec.encode(value, "change", 100, unknown)).amount


def test_a_new_field_is_stored_even_if_it_has_its_default() -> None:
    codec, unknown = ArgumentCodec(SignedChange), UnknownFields()
    value = codec.decode(ArgumentCodec(Change).encode(Change(1), "change", 100), unknown)

    assert {"by": 1, "author": ""} == ArgumentCodec().decode(
        codec.encode(value, "change", 100, unknown)
    )


def test_a_default_is_no_field_of_a_dataclass() -> None:
    class Cart(Entity):
        items: list[str] = field(default_factory=list)

    with pytest.raises(ConfigError, match=r"Cart\.items: write the default itself"):
        App("local://").entity(Cart)


def test_a_mutable_default_without_an_annotation_is_not_shared() -> None:
    class User(Entity):
        last = Change(0)

        async def change(self, by: int) -> None:
            self.last.by = by

    app = App("local://")
    users = app.entity(User)

    with pytest.raises(CodecError, match=r"User\.last cannot be stored.*annotate it"):
        simulate(app, lambda: users["ada"].change(5))
    assert Change(0) == User.last


def test_a_member_that_is_no_worker_closes_as_soon_as_its_turn_has_ended() -> None:
    class Slow(Entity):
        async def work(self) -> None:
            await wait(1)

    app = App("local://")
    slow = app.entity(Slow)["a"]

    async def scenario() -> float:
        await app.close()
        await app.start(worker=False)
        async with asyncio.TaskGroup() as group:
            group.create_task(slow.work())
            await wait(0.5)
            await app.close()
        return elapsed()

    assert 1 == simulate(app, scenario)


def test_a_key_repeats_the_result_of_a_call_that_changed_nothing() -> None:
    app = App("local://")
    counters = app.entity(Counter)
    keyed = counters.options(key="request-9")["a"]

    async def scenario() -> object:
        await counters["a"].increment(1)
        await keyed.history()
        await counters["a"].increment(2)
        return await keyed.history()

    assert [Change(1)] == simulate(app, scenario)


class Abort(BaseException):
    """Like `gevent.Timeout`, it is no `Exception`."""


@pytest.mark.parametrize("kind", [SystemExit, Abort, GeneratorExit])
def test_a_turn_that_raises_no_ordinary_exception_fails_its_call(kind: type[BaseException]) -> None:
    class Fragile(Counter):
        async def abort(self) -> None:
            self.value = 7
            raise kind

    app = App("local://")
    fragile = app.entity(Fragile)["a"]

    async def scenario() -> int:
        with pytest.raises(RuntimeError, match=kind.__name__):
            await fragile.abort()
        return await fragile.increment()

    assert 1 == simulate(app, scenario)


def test_a_turn_that_only_submits_takes_effect_once_if_its_reply_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app, numbers = App("local://"), iter(range(1000))

    @app.task
    async def ring() -> None: ...

    class Bell(Entity):
        async def press(self) -> None:
            await ring.options(key=str(next(numbers)), delay=60).submit()

    bell = app.entity(Bell)["a"]

    async def scenario() -> object:
        await bell.press()  # The first turn also stores the initial state.
        database = app._session.client.database
        apply = database.apply

        async def lose_reply(operations, timeout):
            outcomes = await apply(operations, timeout)
            if any(one.adds_work for one in operations):
                monkeypatch.undo()
                raise ConnectionLostError("the reply is lost")
            return outcomes

        monkeypatch.setattr(database, "apply", lose_reply)
        await bell.press()
        return (await app.report()).counts()

    assert {"ring": {"waiting": 2}} == simulate(app, scenario)


def test_a_task_of_an_entity_takes_a_key_of_the_greatest_length() -> None:
    class Worker(Counter):
        @task
        async def work(self) -> int:
            return await self.increment()

    app = App("local://")
    workers = app.entity(Worker)

    async def scenario() -> list[int]:
        calls = [("a", "1"), ("a", "1"), ("a", "2"), ("b", "1")]
        return [await workers.options(key="k" * 255 + end)[name].work() for name, end in calls]

    assert [1, 1, 2, 1] == simulate(app, scenario)


def test_the_fence_of_a_step_admits_the_retry_of_the_worker_that_set_it() -> None:
    app, calls = App("local://"), list[int]()

    class Door(Entity):
        async def open(self) -> None:
            calls.append(1)
            if len(calls) == 1:
                raise OSError

    doors = app.entity(Door)

    @app.task
    async def flow() -> None:
        await wait(1)
        await doors["a"].open()

    async def scenario() -> str:
        run = await flow.submit()
        await wait(0.5)
        await crash(app)
        await wait(10)
        return (await run.status()).state

    assert "done" == simulate(app, scenario)


def test_a_turn_that_outlives_its_ownership_starts_no_run() -> None:
    """Its run would count toward `waiting_max` for ever, and the retry of the turn would be refused."""
    app = App("local://", AppConfig(waiting_max=1))
    notify = app.task(wait)

    class Order(Entity):
        async def pay(self) -> None:
            await notify.submit(0)
            await wait(1)

    orders = app.entity(Order)

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(orders["a"].pay())
            await wait(0.5)
            await crash(app)

    simulate(app, scenario)
