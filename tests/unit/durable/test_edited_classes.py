"""A run gets the values that were submitted or recorded, or waits. An entity never loses its state."""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, make_dataclass
from typing import Any, TypedDict

import pydantic
import pytest

from cache.database.jobs.values import ArgumentCodec
from cache.durable import App, Entity, KeyConflictError, signal
from cache.errors import CodecError, UnavailableError
from cache.values import value_types
from cache.values.codec import without_shape
from tests.unit.durable.worlds import deploy, simulate, wait

Role = enum.Enum("Role", "TRIAL GUEST ADMIN")
FewerRoles = enum.Enum("Role", "GUEST ADMIN")
Named = make_dataclass("User", [("name", str, "")])
Renamed = make_dataclass("User", [("login", str, "")])

EDITS = [
    (Role.GUEST, FewerRoles, "GUEST would come back as ADMIN"),
    (Named("ada"), Renamed, "name is gone, and login would take its default"),
]


class Patch(pydantic.BaseModel):
    title: str | None = None
    phone: str | None = None


@dataclass
class Cart:
    number: int

    def __post_init__(self) -> None:
        self.items: list[str] = []


@pytest.mark.parametrize("total", [True, False])
def test_a_renamed_key_of_a_typed_dict_holds_its_run(total: bool) -> None:
    old, new = (
        ArgumentCodec(TypedDict("Row", {name: str}, total=total)) for name in ("nick", "display")
    )
    exact, sloppy = {"nick": "ada"}, {"nick": 1, "other": 2}

    assert [exact, sloppy] == [old.decode(old.encode(one, "it", 100)) for one in (exact, sloppy)]
    ordered = OrderedDict(exact)  # A step of an earlier release is known by these bytes.
    assert ArgumentCodec().encode(ordered, "it", 100) == without_shape(
        old.encode(ordered, "it", 100)
    )
    with pytest.raises(CodecError, match="the type Row"):
        new.decode(old.encode(exact, "it", 100))


def application(kind: Any, value: object = None) -> tuple[App, dict[str, Any]]:
    """Return tasks that get a value of `kind` as an argument, from a step and as a signal."""
    app = App("local://")

    async def as_argument(given: Any) -> str:
        return repr(given)

    async def make() -> Any:
        return value

    async def from_step() -> str:
        made = await step()
        await signal("go")
        return repr(made)

    async def as_signal() -> str:
        return repr(await signal("value", kind))

    as_argument.__annotations__["given"] = make.__annotations__["return"] = kind
    step = app.task(make)
    return app, {one.__name__: app.task(one) for one in (as_argument, from_step, as_signal)}


@pytest.mark.parametrize(("value", "edited", "problem"), EDITS)
def test_a_run_waits_for_code_that_can_read_it(value: object, edited: Any, problem: str) -> None:
    (old, tasks), (new, _) = application(type(value), value), application(edited)

    async def scenario() -> object:
        delayed = await tasks["as_argument"].options(delay=60).submit(value)
        stepping = await tasks["from_step"].submit()
        receiving = await tasks["as_signal"].options(delay=60).submit()
        await receiving.send("value", value)
        await wait(1)
        await deploy(old, new)
        assert [delayed.id, stepping.id] == [
            one.run for one in await new.check() if problem in one.text
        ]
        await new.run(stepping.id).send("go")
        await wait(100)
        runs = (delayed, stepping, receiving)
        assert {"changed"} == {(await new.run(one.id).status()).state for one in runs}
        await deploy(new, old)
        return [await one.result() for one in runs]

    assert [repr(value)] * 3 == simulate(old, scenario)


def test_unset_fields_stay_unset_and_tell_calls_apart() -> None:
    app = App("local://")

    @app.task
    async def echo(patch: Patch) -> Patch:
        return patch

    async def scenario() -> object:
        run = await echo.options(key="k").submit(Patch(phone=None))
        with pytest.raises(KeyConflictError):
            await echo.options(key="k").submit(Patch())
        return (await run.result()).model_fields_set

    assert {"phone"} == simulate(app, scenario)


def test_a_submit_rejects_what_would_not_arrive() -> None:
    app, cart = App("local://"), Cart(1)
    cart.items.append("book")

    @app.task
    async def ship(cart: Cart | None, notes: list[str]) -> None: ...

    async def scenario() -> None:
        with pytest.raises(CodecError, match=r"cart of ship.*\$.items is no field.*its state$"):
            await ship.submit(cart, [])
        with pytest.raises(CodecError, match=r"notes of ship.*store each part once"):
            await ship.submit(None, ["x" * 2**20] * 10_000)

    simulate(app, scenario)


def entity_with(**attributes: Any) -> tuple[App, Any]:
    async def change(self: Any, **values: Any) -> str:
        vars(self).update({name: attributes.get(name, one) for name, one in values.items()})
        return repr({name: getattr(self, name) for name in attributes})

    hints = {name: type(value) for name, value in attributes.items()}
    kind = type("Account", (Entity,), {"__annotations__": hints, "change": change, **attributes})
    app = App("local://")
    return app, app.entity(kind)["a"]


@pytest.mark.parametrize(
    ("before", "after", "problem"),
    [
        ({"role": Role.GUEST}, {"role": FewerRoles.GUEST}, "GUEST would come back as ADMIN"),
        ({"user": Named("ada")}, {"user": Renamed()}, "name is gone"),
        ({"balance": 5}, {"funds": 0}, "balance is gone, and funds would take its default"),
    ],
)
def test_an_entity_that_its_class_would_change_is_unavailable(
    before: dict[str, Any], after: dict[str, Any], problem: str
) -> None:
    (old, account), (between, other), (new, edited) = (
        entity_with(**one) for one in (before, {}, after)
    )

    async def scenario() -> object:
        written = await account.change()
        await deploy(old, between)
        await other.change(note="Code without these attributes keeps their shapes.")
        await deploy(between, new)
        assert [True] == [problem in one.text for one in await new.check()]
        with pytest.raises(UnavailableError, match=problem):
            await edited.change()
        await deploy(new, old)
        return written == await account.change()

    assert simulate(old, scenario)


def test_an_entity_may_gain_an_attribute_beside_one_without_an_annotation() -> None:
    (old, account), (new, grown) = entity_with(balance=5), entity_with(balance=0, limit=9)

    async def scenario() -> object:
        await account.change(note="kept")
        await deploy(old, new)
        return await grown.change()

    assert "{'balance': 5, 'limit': 9}" == simulate(old, scenario)


def test_an_entity_keeps_its_counter_and_its_defaultdict() -> None:
    class Words(Entity):
        counts: Counter[str] = Counter()  # noqa: RUF012  # Each entity gets a copy.
        places: defaultdict[str, list[int]] = defaultdict(list)  # noqa: RUF012

        async def add(self, word: str) -> tuple[int, int]:
            self.counts[word] += 1
            self.places[word].append(self.counts.total())
            return self.counts[word], self.places[word][-1]

    app = App("local://")
    words = app.entity(Words)["a"]

    async def scenario() -> object:
        return [await words.add(word) for word in "aba"]

    assert [(1, 1), (1, 2), (2, 3)] == simulate(app, scenario)


def test_work_that_was_stored_without_shapes_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    app, calls = App("local://"), list[object]()

    class Account(Entity):
        async def grant(self, role: Role) -> None:
            calls.append("turn")

    @app.task
    async def grant(role: Role) -> None:
        calls.append("task")

    @app.task
    async def count(letters: Counter[str]) -> None:
        calls.append("count")

    @app.task
    async def slow(role: Role) -> None:
        calls.append("slow")
        await signal("go", timeout=50, default=None)

    @app.task
    async def workflow(role: Role) -> str:
        await grant(role)
        await count(Counter("a"))
        await (await slow.submit(role)).send("other", role)
        await account.grant(role)
        await slow.map([role])
        return role.name

    account, keyed = (accounts := app.entity(Account))["a"], accounts.options(key="k")["b"]

    async def scenario() -> object:
        with monkeypatch.context() as patch:
            patch.setattr(value_types, "with_shape", lambda encoded, shape: encoded)
            await workflow.options(key="k").submit(Role.GUEST)
            await keyed.grant(Role.GUEST)
            await wait(1)
        await deploy(app, app)
        assert [] == await app.check()
        await keyed.grant(Role.GUEST)
        result = await (await workflow.options(key="k").submit(Role.GUEST)).result()
        return result, [calls.count(one) for one in ("task", "count", "turn")]

    assert ("GUEST", [1, 1, 2]) == simulate(app, scenario)
