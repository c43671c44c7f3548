"""Dates, sets and declared classes come back the same from every kind of cache."""

from __future__ import annotations

import datetime as dt
import enum
import ipaddress
import sys
import zoneinfo
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgpack
import msgspec
import pydantic
import pytest
import sqlmodel
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy.orm import relationship
from werkzeug.datastructures import MultiDict

import cache
from cache import CodecError, ConfigError, SyncCache, ValueType
from cache.backends.local.handle import STRICT_KEY_BYTES_MAX, STRICT_VALUE_BYTES_MAX
from cache.backends.redis.layout import RedisValues
from cache.cli.data import _for_json
from cache.cluster import AtLeast, ClusterConfig, Node
from cache.cluster.client.remote_member import pack, unpack
from cache.errors import WrongTypeError
from cache.features.entries.operations import is_same
from cache.features.redis.values import as_text
from cache.values.codec import EXTENDED, decode_value, encode_value, with_tags

# Any: values of every type, in this whole module.

np = pytest.importorskip("numpy")


class Role(enum.Enum):
    ADMIN = "admin"


class Level(enum.IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int
    role: Role


@dataclass(frozen=True)
class User:
    name: str
    born: dt.date = dt.date(1815, 12, 10)
    home: Path = Path("/home")


@dataclass(frozen=True)
class Admin(User):
    level: int = 1


@dataclass(frozen=True)
class Label:
    text: str
    author: Any = field(compare=False)


@attrs.define
class Account:
    _balance: Decimal
    rate: float


class Order(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId")
    buyer: User
    link: pydantic.HttpUrl
    at: dt.datetime


class Line(msgspec.Struct, rename="camel"):
    unit_count: int


class Page(TypedDict):
    users: list[User]


@dataclass
class Doubling:
    number: int

    def __post_init__(self) -> None:
        self.number *= 2


ENCODING = ["local://?strict=true", "cluster://127.0.0.1:0/values?preset=local"]
REPEATED = dt.datetime(2024, 10, 27, 2, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Oslo"), fold=1)
ADA = User("Ada")
ORDER = Order.model_validate(
    {"orderId": 1, "buyer": ADA, "link": "https://a.example", "at": REPEATED}
)
STANDARD: list[object] = [
    *(REPEATED, REPEATED.replace(fold=0), REPEATED.replace(tzinfo=None), REPEATED.timetz()),
    *(REPEATED.astimezone(dt.UTC), dt.date.min, dt.time(1, 2), dt.timedelta.max, dt.timedelta.min),
    *(Decimal("1.50"), Decimal("NaN"), UUID(int=1), 2**64, -(2**70)),
    *((), (1, [(2,)]), [(), 1], {1}, frozenset({(1, 2)}), {(1, 2): set()}),
    *(Path("a/\udcff"), PurePosixPath("a"), PureWindowsPath("c:/a")),
    *(ipaddress.ip_address("::1"), ipaddress.ip_network("10.0.0.0/8")),
    *(ipaddress.ip_interface("10.0.0.1/8"), np.int8(3), np.float32(0.1), np.float64(2), np.False_),
]
DECLARED = [
    (User, ADA),
    (User, None),
    (Role, Role.ADMIN),
    (Level, Level.LOW),
    (Point, Point(1, Role.ADMIN)),
    (Account, Account(Decimal("1.50"), float("nan"))),
    (Order | None, ORDER),
    (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    (Line, Line(2)),
    (Page, {"users": [ADA]}),
    (dict[Role, frozenset[User]], {Role.ADMIN: frozenset({ADA})}),
]


def extension(code: int, payload: bytes) -> bytes:
    return EXTENDED + bytes(msgpack.packb(msgpack.ExtType(code, payload)))


@pytest.mark.parametrize("url", ["local://", *ENCODING])
async def test_standard_types_come_back_the_same(url: str) -> None:
    async with cache.open(url) as values:
        for value in [*STANDARD, STANDARD]:
            await values.set("key", value)

            assert [repr(value)] * 2 == [repr(await values.get("key")) for _ in range(2)]


@pytest.mark.parametrize(("kind", "value"), DECLARED)
def test_declared_types_come_back_the_same(kind: Any, value: object) -> None:
    codec = RedisValues(ValueType(kind), "map")

    assert repr(value) == repr(codec.decode(with_tags(codec.encode(value), ["tag"])))


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (User, Admin("Ada"), "Admin would come back as User"),
        (list[Any], [ADA], "User would come back as dict"),
        (set[Label], {Label("new", ADA)}, "author: User would come back as dict"),
        (set[Any], {Level.LOW}, "Level would come back as int"),
        (Page, {"users": [], "next": 2}, r"\$.next would be lost"),
        (Doubling, Doubling(1), r"\$.number: int would come back changed"),
        (User, 5, "does not fit the type User"),
    ],
)
def test_a_value_that_its_type_would_change_is_rejected(
    kind: Any, value: Any, problem: str
) -> None:
    with pytest.raises(CodecError, match=problem):
        RedisValues(ValueType(kind), "map").encode(value)


@pytest.mark.parametrize("kind", ["User", User | Account])
def test_an_unusable_type_is_rejected_at_once(kind: object) -> None:
    with pytest.raises(ConfigError, match="value_type"):
        cache.open("local://", value_type=kind)


@pytest.mark.parametrize("url", ENCODING)
async def test_a_class_needs_a_declaration(url: str) -> None:
    async with cache.open(url) as values, cache.open(url, value_type=User) as users:
        await users.set("ada", ADA)
        with pytest.raises(CodecError, match=r"key 'ada': \$\[0\]: User .*value_type="):
            await values.set_many({"first": 1, "ada": [ADA]})

        assert (0, ADA) == (await values.size(), await users.get("ada"))


@pytest.mark.parametrize("url", ENCODING)
def test_the_loading_caller_gets_the_type_that_readers_get(url: str) -> None:
    with SyncCache[Any].open(url) as values:
        made = values.get_or_set("key", lambda: OrderedDict(a=Level.LOW))

        assert "{'a': 1}" == repr(made) == repr(values.get("key"))


def test_a_strict_cache_has_the_limits_of_a_cluster() -> None:
    limits = ClusterConfig.local().limits

    assert limits.key_bytes_max == STRICT_KEY_BYTES_MAX
    assert limits.value_bytes_max == STRICT_VALUE_BYTES_MAX


async def test_owners_query_and_count_the_new_types() -> None:
    fields = [2**2000, np.float64(2), np.int8(3), Decimal(4), Decimal("sNaN"), dt.date.max]
    fields += [REPEATED, REPEATED.replace(fold=0), REPEATED.replace(tzinfo=None)]
    async with Node(ClusterConfig.local(bind="127.0.0.1:0", partition_count=1)) as node:
        rows = node.map("rows")
        await rows.add_index("born")
        await rows.set_many({key: {"born": field} for key, field in enumerate(fields)})
        await node.map("rows", serializer=ValueType(User)).set(9, ADA)
        await rows.set("big", 2**2000)

        for wanted, keys in [(AtLeast(3), {0, 2, 3}), (REPEATED, {6}), (ADA.born, {9})]:
            assert keys == {key async for key, _ in rows.find(born=wanted)}
        with pytest.raises(WrongTypeError):
            await rows.incr("big", 0.5)


def test_nested_sets_do_not_take_exponential_time() -> None:
    value: frozenset[object] = frozenset()
    for _ in range(60):
        value = frozenset({1, (value,)})

    assert value == decode_value(encode_value(value))


def test_equal_sets_have_equal_bytes() -> None:
    """0 and 8 collide, so these sets iterate in different orders."""
    assert encode_value(set(range(0, 9, 8))) == encode_value(set(range(8, -1, -8)))


@pytest.mark.parametrize(
    ("one", "other"),
    [((1,), (True,)), ({1}, {True}), (REPEATED, REPEATED.replace(fold=0)), ((1,), [1])],
)
def test_compare_and_set_tells_similar_values_apart(one: object, other: object) -> None:
    assert not is_same(encode_value(one), encode_value(other))


def test_the_command_line_and_the_redis_port_show_plain_forms() -> None:
    value = {ADA.born: ({Decimal("1.5")}, dt.time(1))}

    assert {"1815-12-10": [["1.5"], "01:00:00"]} == _for_json(unpack(pack(value)))
    assert [b"3", None] == [as_text(np.int8(3)), as_text(10**5000)]


def test_a_row_whose_relationships_would_be_lost_is_rejected() -> None:
    class Team(sqlmodel.SQLModel, table=True):
        name: str = sqlmodel.Field(primary_key=True)
        heroes: list[Hero] = sqlmodel.Relationship(sa_relationship=relationship("Hero"))

    class Hero(sqlmodel.SQLModel, table=True):
        team: str = sqlmodel.Field(primary_key=True, foreign_key="team.name")

    assert Hero(team="a") == ValueType(Hero).decode(ValueType(Hero).encode(Hero(team="a")))
    with pytest.raises(CodecError, match=r"\$.heroes would be lost"):
        ValueType(Team).encode(Team(name="a"))


def test_a_model_may_override_model_validate_as_sqlmodel_does() -> None:
    class Hero(pydantic.BaseModel):
        role: Role

        @classmethod
        def model_validate(cls, obj: Any, *, strict: bool | None = None) -> Any:  # type: ignore[override]
            return super().model_validate(obj, strict=strict)

    codec, hero = ValueType(Hero), Hero(role=Role.ADMIN)

    assert hero == codec.decode(codec.encode(hero))


def test_the_format_is_fixed() -> None:
    packed = encode_value((REPEATED, {2**64}))[1:]

    assert [
        (1, b""),
        (5, b"2024-10-27T02:30:00+01:00 Europe/Oslo fold"),
        [(2, b""), (4, b"10000000000000000")],
    ] == msgpack.unpackb(packed)


def test_a_time_keeps_its_instant_if_the_reader_has_other_rules_for_its_zone() -> None:
    read = decode_value(extension(5, b"2024-01-01T12:00:00+05:00 Europe/Oslo"))

    assert dt.datetime(2024, 1, 1, 7, tzinfo=dt.UTC) == read


def test_decoding_imports_nothing_that_the_bytes_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "numpy")
    monkeypatch.delattr(zoneinfo, "ZoneInfo")

    assert int is type(decode_value(extension(17, b"int8 3")))
    assert dt.time(1, tzinfo=dt.UTC) == decode_value(extension(7, b"01:00+00:00 evil/zone"))
    with pytest.raises(CodecError):
        decode_value(extension(17, b"load 3"))


@given(
    st.integers(0, 18), st.binary(max_size=9) | st.text("019-:. e/", max_size=30).map(str.encode)
)
def test_any_extension_decodes_or_raises_codec_error(code: int, payload: bytes) -> None:
    with suppress(CodecError):
        decode_value(extension(code, payload))


def test_a_dict_with_repeated_keys_is_rejected() -> None:
    with pytest.raises(CodecError, match="MultiDict would keep only one value of each key"):
        encode_value({"query": MultiDict([("tag", "a"), ("tag", "b")])})


@pytest.mark.parametrize(
    "lookup", [dict.__getitem__, dict.get, lambda self, name: self.setdefault(name, {})]
)
def test_a_dict_whose_keys_are_attributes_comes_back_as_a_dict(lookup: Any) -> None:
    value = type("Dotted", (dict,), {"__getattr__": lookup})(a=1)

    assert {"a": 1} == decode_value(encode_value(value)) == value


def test_a_declared_type_rejects_a_dict_with_repeated_keys() -> None:
    query = MultiDict([("tag", "a"), ("tag", "b")])

    with pytest.raises(CodecError, match="MultiDict would keep only one value of each key"):
        ValueType(tuple[User, dict[str, str]]).encode((User("Ada"), query))


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


def test_an_unstorable_field_is_not_blamed_on_a_missing_declaration() -> None:
    with pytest.raises(CodecError, match=r"\$.password: SecretStr .* field of Login") as caught:
        ValueType(Login).encode(Login(password=pydantic.SecretStr("hunter2")))

    assert "Declare" not in str(caught.value)
    assert "hunter2" not in str(caught.value)


def test_a_model_that_fails_as_a_whole_is_named() -> None:
    with pytest.raises(CodecError, match=r"model_type in Login$"):
        ValueType(Login).rebuild([])


def test_a_rejected_union_names_a_remedy_that_works() -> None:
    class Guest(pydantic.BaseModel):
        name: str

    with pytest.raises(ConfigError, match=r"RootModel\[A \| B\]"):
        ValueType(Login | Guest)

    visitor = pydantic.RootModel[Login | Guest]
    codec, value = ValueType(visitor), visitor(Guest(name="Ada"))
    assert value == codec.decode(codec.encode(value))


@dataclass
class Rows(dict[str, int]):
    total: int = 0


@attrs.define(slots=False, order=False)
class Numbers(list[int]):
    total: int = 0


@dataclass
class RefusalError(Exception):
    reason: str


@dataclass
class Report:
    parts: list[Report]
    rows: Rows | None


@pytest.mark.parametrize("kind", [Rows, Numbers, RefusalError, dict[str, Report]])
def test_a_class_with_fields_that_extends_a_built_in_type_is_rejected(kind: object) -> None:
    with pytest.raises(ConfigError, match="extends the built-in"):
        ValueType(kind)


def test_a_model_does_not_lose_the_items_of_a_container_with_fields() -> None:
    class Table(pydantic.BaseModel):
        rows: Rows

    table = Table(rows=Rows())
    table.rows["a"] = 1

    with pytest.raises(CodecError, match="Rows would lose its items"):
        ValueType(Table).encode(table)
