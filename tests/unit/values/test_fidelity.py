"""Entries and cached results come back as they were written. Otherwise they are a miss, or are rejected."""

from __future__ import annotations

import datetime as dt
import enum
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from functools import cached_property
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache import CodecError, SyncCache, ValueType
from cache.backends.redis.layout import RedisValues
from cache.cluster import ClusterConfig, ConsistentConfig, Node
from cache.decorator.results import ResultType
from cache.values.codec import SHAPED, decode_value, encode_value, with_shape, with_tags
from cache.values.entries import ABSENT

T = TypeVar("T")

Role = enum.Enum("Role", "TRIAL GUEST ADMIN")
FewerRoles = enum.Enum("Role", "GUEST ADMIN")


class Patch(pydantic.BaseModel):
    title: str | None = None
    phone: str | None = None
    token: UUID = pydantic.Field(default_factory=uuid4)


@dataclass
class Cart:
    number: int

    def __post_init__(self) -> None:
        self.items: list[str] = []

    @cached_property
    def notes(self) -> list[str]:
        return []


@dataclass
class Tree:
    children: list[Tree] = field(default_factory=list)

    def __post_init__(self) -> None:
        for child in self.children:
            child.parent = self


@attrs.define
class Slotted:
    number: int


class Marked(Slotted):
    __slots__ = ("mark",)


class Carts(list[Cart]):
    pass


class ByName(dict[str, T], Generic[T]):
    pass


@dataclass
class Member:
    role: Role
    name: str = ""


def result_type(annotation: Any) -> ResultType:
    def function() -> None: ...

    function.__annotations__["return"] = annotation
    return ResultType(function, "function")


def as_entry(old: Any, value: object, new: Any) -> Any:
    encoded = with_tags(RedisValues(ValueType(old), "map").encode(value), ["tag"])
    try:
        return RedisValues(ValueType(new), "map").decode(encoded)
    except CodecError:
        return ABSENT


def as_result(old: Any, value: object, new: Any) -> Any:
    encoded = result_type(old).encode(value)
    try:
        return result_type(new).decode(encoded)
    except CodecError:
        return ABSENT


def as_repeated_hit(old: Any, value: object, new: Any) -> Any:
    encoded, reader = ValueType(old).encode(value), ValueType(new)
    with suppress(CodecError):
        reader.decode(encoded)
    try:
        return reader.decode(encoded)
    except CodecError:
        return ABSENT


@pytest.fixture(params=[as_entry, as_result, as_repeated_hit])
def reread(request: pytest.FixtureRequest) -> Any:
    return request.param


def having(value: T, **attributes: object) -> T:
    for name, attribute in attributes.items():
        setattr(value, name, attribute)
    return value


def test_a_member_never_becomes_another(reread: Any) -> None:
    assert ABSENT is reread(Role, Role.GUEST, FewerRoles)
    assert ABSENT is reread(set[Role], {Role.GUEST}, set[FewerRoles])


def test_a_member_does_not_become_its_number(reread: Any) -> None:
    numbered = make_dataclass("Member", [("role", int), ("name", str)])

    assert ABSENT is reread(Member, Member(Role.GUEST), numbered)


def test_a_model_that_holds_the_values_of_members_notes_their_names(reread: Any) -> None:
    config = pydantic.ConfigDict(use_enum_values=True)
    old, new = (
        pydantic.create_model("User", roles=(list[one], ...), __config__=config)
        for one in (Role, FewerRoles)
    )

    assert [2] == reread(old, old(roles=[Role.GUEST]), old).roles
    assert ABSENT is reread(old, old(roles=[Role.GUEST]), new)


Level = enum.IntEnum("Level", "TRIAL GUEST ADMIN")
Rights = enum.IntFlag("Rights", "READ WRITE DELETE")


@pytest.mark.parametrize("member", [Level.GUEST, Rights.READ | Rights.WRITE])
@pytest.mark.parametrize(
    "wrap", [lambda one: one, lambda one: {"all": [one]}, lambda one: {one: 1}]
)
def test_an_undeclared_member_is_read_while_it_has_its_number(member, wrap, monkeypatch) -> None:
    kind, values = type(member), RedisValues(None, "map")
    encoded = values.encode(wrap(member))
    assert wrap(int(member)) == values.decode(encoded)

    monkeypatch.setitem(globals(), kind.__name__, kind.__base__("New", list(kind.__members__)[1:]))

    with pytest.raises(CodecError, match="was stored as its number"):
        values.decode(encoded)


def holding(kind: Any) -> Any:
    return pydantic.create_model("Job", work=(kind, ...))


TWINS = {
    "models": [pydantic.create_model(name, order=(int, 1)) for name in ("Refund", "Charge")],
    "dataclasses": [make_dataclass(name, [("order", int, 1)]) for name in ("Refund", "Charge")],
    "roots": [type(name, (pydantic.RootModel[int],), {}) for name in ("Refund", "Charge")],
    "enums": [enum.Enum(name, "FULL") for name in ("Refund", "Charge")],
}


@pytest.mark.parametrize(("refund", "charge"), TWINS.values(), ids=TWINS)
def test_an_edited_union_never_chooses_another_class(reread: Any, refund: Any, charge: Any) -> None:
    value = refund(order=1) if hasattr(refund, "__dataclass_fields__") else None
    value = value or (refund() if "order" in getattr(refund, "model_fields", ()) else refund(1))
    alone, first, second = holding(refund), holding(refund | charge), holding(charge | refund)

    assert value == reread(first, first(work=value), first).work
    assert value == reread(first, first(work=value), alone).work
    for old, new in [(alone, second), (first, second), (first, holding(charge))]:
        assert ABSENT is reread(old, old(work=value), new)


def test_a_union_may_gain_a_class_that_does_not_fit(reread: Any) -> None:
    cat, dog = (pydantic.create_model(name, **{name: (int, ...)}) for name in ("lives", "tricks"))
    old, value = holding(cat), cat(lives=9)

    assert value == reread(old, old(work=value), holding(dog | cat)).work


@pytest.mark.parametrize(
    ("kind", "wrap", "unwrap"),
    [
        (list[Patch], lambda one: [Patch(), one], lambda all_: all_[1]),
        (dict[str, Patch], lambda one: {"a": one}, lambda all_: all_["a"]),
        (dict[int, Patch], lambda one: {1: Patch(), 0: one}, lambda all_: all_[0]),
        (pydantic.RootModel[Patch], pydantic.RootModel[Patch], lambda all_: all_.root),
    ],
)
def test_the_unset_fields_of_a_part_stay_unset(
    reread: Any, kind: Any, wrap: Any, unwrap: Any
) -> None:
    assert {"title"} == unwrap(reread(kind, wrap(Patch(title="a")), kind)).model_fields_set


def test_the_unset_fields_of_a_struct_stay_unset(reread: Any) -> None:
    patch = msgspec.defstruct("Patch", [(n, str | msgspec.UnsetType, msgspec.UNSET) for n in "ab"])

    assert patch(a="x") == reread(patch, patch(a="x"), patch)


@pytest.mark.parametrize(
    "scalar",
    [np.datetime64("2024-01-02"), np.timedelta64(5, "s"), np.complex64(1j), np.complex128(1j)],
)
def test_every_scalar_of_numpy_comes_back(scalar: Any) -> None:
    assert repr(scalar) == repr(decode_value(encode_value(scalar)))


def test_an_integer_of_numpy_is_a_key_and_a_time_to_live() -> None:
    shop = SyncCache.open("local://")
    shop.set(np.int64(7), 1, ttl=np.int64(60))

    assert 60 == round(shop.ttl(7))


def test_pickle_copies_the_values_of_a_local_cache() -> None:
    shop = SyncCache.open("local://?serializer=pickle")
    shop.set("k", items := [1])
    items.append(2)

    assert [1] == shop.get("k")


def test_a_processor_keeps_the_notes_on_what_it_leaves(tmp_path: Any) -> None:
    def edit(entry: Any) -> None:
        first, second = entry.value
        entry.set([first | {"phone": "1", "token": str(UUID(int=1))}, second, {"title": "c"}])

    url = f"cluster://siblings/shop?directory={tmp_path}"
    with SyncCache.open(url, value_type=list[Patch]) as shop:
        shop.register_processor("edit", edit)
        shop.set("k", [Patch(), Patch(title="b")])
        shop.execute("k", "edit")

        changes = [one.model_dump(exclude_unset=True) for one in shop.get("k")]
    assert [{"phone": "1", "token": UUID(int=1)}, {"title": "b"}, {"title": "c"}] == changes


def test_an_alias_keeps_a_renamed_member_readable(reread: Any) -> None:
    renamed = enum.Enum("Role", {"VISITOR": 2, "GUEST": 2})

    assert renamed.VISITOR is reread(Role, Role.GUEST, renamed)


def test_a_renamed_field_does_not_take_its_default(reread: Any) -> None:
    old = make_dataclass("User", [("name", str, "")])
    renamed = make_dataclass("User", [("login", str, "")])
    grown = make_dataclass("Person", [("login", str, "")], bases=(old,))

    assert ABSENT is reread(old, old("ada"), renamed)
    assert grown("ada") == reread(old, old("ada"), grown)
    assert old("ada") == reread(grown, grown("ada", "al"), old)


def test_a_validator_may_move_a_value_to_its_new_field(reread: Any) -> None:
    class Renamed(pydantic.BaseModel):
        heading: str | None = None

        @pydantic.model_validator(mode="before")
        @classmethod
        def move(cls, data: dict[str, Any]) -> dict[str, Any]:
            return {"heading": data.get("title"), **data}

    assert "a" == reread(Patch, Patch(title="a"), Renamed).heading


def test_unset_fields_stay_unset_and_keep_their_values(reread: Any) -> None:
    patch = Patch(phone=None)

    (read,) = reread(list[Patch], [patch], list[Patch])

    assert ({"phone"}, patch.token) == (read.model_fields_set, read.token)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Counter[str], Counter("aab")),
        (OrderedDict[str, int], OrderedDict(b=1, a=2)),
        (defaultdict[str, int], defaultdict(int, a=1)),
        (defaultdict[str, int], defaultdict(None, a=1)),
        (defaultdict[str, Tree], defaultdict(Tree, a=Tree())),
        (Carts, Carts([Cart(1)])),
        (ByName[Role], ByName(a=Role.GUEST)),
        (Cart, having(Cart(1), notes=[])),
        (Tree, Tree([Tree(), Tree([Tree()])])),
        (Box := make_dataclass("Box", [("items", np.ndarray)]), Box(np.arange(3))),
    ],
)
def test_containers_and_derived_state_come_back(reread: Any, kind: Any, value: object) -> None:
    read = reread(kind, value, kind)

    assert (type(value), repr(value)) == (type(read), repr(read))


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Cart, having(Cart(1), items=["book"]), r"\$.items is no field of Cart"),
        (Cart, having(Cart(1), notes=["gift"]), r"\$.notes is no field of Cart"),
        (list[Cart], [having(Cart(1), owner="ada")], r"\$.0.owner is no field"),
        (Marked, having(Marked(1), mark=1), r"\$.mark is no field"),
        (Carts, having(Carts(), page=2), r"\$.page is no field of Carts"),
        (defaultdict[str, int], defaultdict(lambda: 1), "default_factory"),
    ],
)
def test_state_that_would_be_lost_is_rejected(
    reread: Any, kind: Any, value: object, problem: str
) -> None:
    with pytest.raises(CodecError, match=problem):
        reread(kind, value, kind)


def test_a_typed_value_cannot_expand_or_nest_without_end() -> None:
    laughs, endless = Tree(), Tree()
    for _ in range(30):
        laughs = Tree([laughs] * 10)
    endless.children.append(endless)

    with pytest.raises(CodecError, match="store each part once"):
        ValueType(Tree).encode(laughs)
    with pytest.raises(CodecError, match="inside itself"):
        ValueType(Tree).encode(endless)


def test_data_without_a_shape_is_parsed() -> None:
    event = make_dataclass("Event", [("day", dt.date), ("role", Role)])
    encoded = encode_value({"day": "2024-01-02", "role": 2, "other": 1})

    assert event(dt.date(2024, 1, 2), Role.GUEST) == ValueType(event).decode(encoded)


def test_the_format_of_a_shape_is_fixed() -> None:
    data = b"\x01\x82\xa4role\x02\xa4name\xa0"
    shape = b"\x81\xa1p\x81\xa4role\x81\xa1m\xa5GUEST"

    assert b"\x06\0\0\0\x0e" + shape + data == ValueType(Member).encode(Member(Role.GUEST))


@given(st.binary(max_size=12))
def test_any_shape_decodes_or_raises_codec_error(damage: bytes) -> None:
    for encoded in (SHAPED + damage, with_shape(encode_value({"role": 2}), damage)):
        with suppress(CodecError):
            ValueType(Member).decode(encoded)
        with suppress(CodecError):
            decode_value(encoded)


def look(entry: Any) -> object:
    return type(entry.value).__name__, entry.value


async def test_owners_and_untyped_handles_see_plain_data() -> None:
    guest, plain = Member(Role.GUEST), {"role": 2, "name": ""}
    async with Node(ClusterConfig.local(bind="127.0.0.1:0", partition_count=1)) as node:
        typed, untyped = node.map("m", serializer=ValueType(Member)), node.map("m")
        untyped.register_processor("look", look)
        await untyped.add_index("role")
        await typed.set("new", guest)
        await untyped.set("old", plain)
        await typed.list("both").append(guest)
        await untyped.list("both").append(plain)

        assert (dict, plain) == (type(await untyped.get("new")), await untyped.get("new"))
        assert ("dict", plain) == await untyped.execute("new", "look")
        assert {"new": guest, "old": guest} == {key: one async for key, one in typed.find(role=2)}
        assert await typed.compare_and_set("old", guest, guest)
        assert await untyped.compare_and_set("new", plain, plain)
        assert 2 == await typed.list("both").remove(guest)


async def test_a_consistent_register_compares_data_without_its_shape() -> None:
    alone = ConsistentConfig(expected_size=1)
    async with Node(ClusterConfig.local(bind="127.0.0.1:0", consistent=alone)) as node:
        typed = node.consistent.register("r", serializer=ValueType(Member))
        await node.consistent.register("r").set({"role": 2, "name": ""})

        assert await typed.compare_and_set(Member(Role.GUEST), Member(Role.ADMIN))
        assert not await typed.compare_and_set(Member(Role.GUEST), Member(Role.TRIAL))


def test_a_cached_result_is_plain_data_for_other_readers() -> None:
    shop = SyncCache.open("local://?strict=true")

    @shop.cached(key="patch")
    def patch() -> Patch:
        return Patch(title="a", token=UUID(int=1))

    assert {"title", "token"} == patch().model_fields_set == patch().model_fields_set
    plain = {"title": "a", "phone": None, "token": UUID(int=1)}
    assert plain == shop.get("patch")
    assert dict is type(shop.get("patch"))


@pytest.mark.parametrize("place", ["host", pytest.param("redis", marks=pytest.mark.redis)])
def test_an_entry_of_an_edited_class_is_absent(place: str, tmp_path: Any, request: Any) -> None:
    url = f"cluster://siblings/shop?directory={tmp_path}"
    if place == "redis":
        url = request.getfixturevalue("redis_servers").single().url
    with (
        SyncCache.open(url, value_type=Role) as old,
        SyncCache.open(url, value_type=FewerRoles) as new,
    ):
        old.set("k", Role.GUEST, tags=["t"])
        assert ("k" in old, old.add("k", Role.ADMIN)) == (True, False)

        assert ("k" in new, new.add("k", FewerRoles.GUEST)) == (False, True)
        assert (False, FewerRoles.GUEST) == (new.add("k", FewerRoles.ADMIN), new["k"])
