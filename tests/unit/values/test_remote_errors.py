"""An error arrives on another member as it was raised, or as a description. It never arrives changed."""

from __future__ import annotations

import sys
from http import HTTPStatus
from types import ModuleType

import msgpack
import pytest

from cache.errors import LoaderError, LockTimeoutError
from cache.values.remote_errors import pack_error, unpack_error


class MissingUserError(Exception):
    def __init__(self, user_id: int) -> None:
        super().__init__(f"user {user_id} not found")
        self.user_id = user_id


class StatusError(Exception):
    def __init__(self, text: str, *, status: object = HTTPStatus.BAD_GATEWAY) -> None:
        super().__init__(text)
        self.status = status


class TextlessError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("the session is closed")


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError("the session is closed")


def _sent(error: Exception) -> Exception:
    return unpack_error(pack_error(error), LoaderError, "it")


@pytest.mark.parametrize(
    "error",
    [
        MissingUserError(7),
        StatusError("gone", status=404),
        StatusError("only the constructor can make the enum"),
        KeyError(("a", 1)),
        FileNotFoundError(2, "absent", "/a"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        LockTimeoutError("held"),
    ],
)
def test_an_error_keeps_its_text_arguments_and_attributes(error: Exception) -> None:
    def parts(one: Exception) -> object:
        return type(one), str(one), one.args, repr(vars(one))

    assert parts(error) == parts(_sent(error))


@pytest.mark.parametrize(
    "status",
    [HTTPStatus.NOT_FOUND, object(), Unprintable(), "x" * 20_000],
    ids=lambda status: type(status).__name__,
)
def test_an_error_that_would_change_is_described(status: object) -> None:
    error = _sent(StatusError("gone", status=status))

    assert (LoaderError, "it raised StatusError: gone") == (type(error), str(error))


def test_the_name_of_a_class_triggers_no_lazy_import(monkeypatch: pytest.MonkeyPatch) -> None:
    imported: list[str] = []
    lazy = ModuleType("lazy")
    vars(lazy)["__getattr__"] = imported.append
    monkeypatch.setitem(sys.modules, "lazy", lazy)

    error = unpack_error(msgpack.packb(["lazy", "Heavy", "", None]), LoaderError, "it")

    assert (LoaderError, []) == (type(error), imported)


def test_an_error_whose_text_fails_arrives_as_a_description() -> None:
    arrived = _sent(TextlessError())

    assert isinstance(arrived, LoaderError)
    assert "raised TextlessError" in str(arrived)
