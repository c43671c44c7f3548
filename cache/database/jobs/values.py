"""Encodes the arguments, results and exceptions of calls. Decoding imports nothing and runs no pickle."""

from __future__ import annotations

import inspect
import itertools
import math
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from io import BytesIO
from pathlib import Path
from types import GenericAlias
from typing import Any, Final, TypeVar

import msgspec
from xxhash import xxh3_64_intdigest

from cache.database.jobs.errors import RetryLaterError, is_final
from cache.errors import CodecError, ConfigError, TaskFailedError, TooLargeError
from cache.values.annotations import (
    UNRESOLVED,
    annotated_function,
    evaluate,
    is_typed_dict,
    kinds,
    names_class,
    needs_type,
)
from cache.values.codec import checked_shape, decode_value, encode_value, without_shape
from cache.values.explanations import UNDECLARED
from cache.values.remote_errors import assembled, imported_class, state_of
from cache.values.shapes import UnknownFields
from cache.values.value_types import OR_PICKLE, ValueType

# Any: values and annotations of every kind, in this whole module.

T = TypeVar("T")

TEXT_MAX: Final = 2000
"""Characters that are kept of an exception's message, and of its traceback."""

LED_TO: Final = "\nThat led to:\n"
"""Separates the root cause in a trace from the frames of the exception itself."""

CAUSES_MAX: Final = 16
"""Causes of an exception that are followed. They can form a cycle."""

FAILURE_BYTES_MAX: Final = 16_384
"""Size above which an argument list or attribute of an exception is not kept."""

SHOWN_BYTES_MAX: Final = 16_384
"""Size above which an argument is not kept once its run is done or cancelled."""

PACKAGE: Final = str(Path(__file__).parents[2] / "durable")
"""The folder of `cache.durable`, whose frames are left out of tracebacks and locations."""

_ARGUMENTS: Final = msgspec.msgpack.Decoder(dict[str, bytes])
_UNANNOTATED: Final = (
    "cannot be stored as it is. Use plain data, or annotate it with its dataclass, model or enum"
)


class ArgumentCodec:
    """Encodes the values of one annotation: as plain data, or by `ValueType` if it names a class."""

    def __init__(self, annotation: Any = Any) -> None:
        self._type = ValueType(annotation) if needs_type(annotation) else None
        self.has_type = self._type is not None
        self._keys: ValueType | None = None
        """Notices the edits of a `TypedDict`. A dict that does not fit it stays plain data."""
        if self._type is None and any(map(is_typed_dict, kinds(annotation))):
            with suppress(ConfigError):
                self._keys = ValueType(annotation)

    @classmethod
    def of(cls, annotation: Any, namespace: dict[str, Any], what: str) -> ArgumentCodec:
        """Return the codec of an annotation that may be text. An unknown name counts as no annotation."""
        try:
            return cls(evaluate(annotation, namespace))
        except UNRESOLVED:
            return cls()
        except ConfigError as error:
            problem = str(error).removeprefix("value_type=")
            raise ConfigError(f"{what} has the type {problem}") from error

    @classmethod
    def of_value(cls, value: object) -> ArgumentCodec:
        """Return the codec of a value without an annotation: by its class, or by that of its first item."""
        kind = GenericAlias(list, type(value[0])) if type(value) is list and value else type(value)
        return cls(kind if names_class(kind) else Any)

    def encode(
        self, value: object, what: str, bytes_max: float, unknown: UnknownFields | None = None
    ) -> bytes:
        """Encode a value with its `unknown` fields. `what` names it in errors.

        Raises:
            CodecError: the value cannot be stored; `TooLargeError` if it is over `bytes_max`.
        """
        try:
            encoded = self._encode(value, unknown)
        except CodecError as error:
            # A cache's remedies do not all apply: jobs have no serializer.
            problem = str(error).replace(UNDECLARED, _UNANNOTATED).removesuffix(f", {OR_PICKLE}")
            raise CodecError(f"{what} cannot be stored: {problem}") from error
        check_size(encoded, what, bytes_max)
        return encoded

    def _encode(self, value: object, unknown: UnknownFields | None) -> bytes:
        if self._keys is not None:
            with suppress(CodecError):
                return self._keys.encode(value)
        if self._type is None:
            return encode_value(value)
        if unknown:
            with suppress(CodecError):  # A validator may read such a field, and undo a change.
                return self._type.encode(value, unknown=unknown)
        return self._type.encode(value)

    def decode(self, encoded: bytes, unknown: UnknownFields | None = None) -> Any:
        """Decode a value, and add the fields that its classes lack to `unknown`.

        Raises:
            CodecError: the annotation cannot give back what was written.
        """
        if self._keys is not None and checked_shape(encoded)[0] is not None:
            self._keys.decode(encoded)
        if self._type is None:
            return decode_value(encoded)
        return self._type.decode(encoded, unknown=unknown)


PLAIN: Final = ArgumentCodec()


def check_size(encoded: bytes, what: str, bytes_max: float) -> None:
    """Raise `TooLargeError` if a value is over `bytes_max`."""
    if len(encoded) > bytes_max:
        raise TooLargeError(
            f"{what} has {len(encoded):,} bytes, over payload_bytes_max={bytes_max:,}; store the data"
            " elsewhere, and pass its id"
        )


def outage_behind(error: CodecError) -> Failure | None:
    """Return the `OSError` of a validator that caused `error`. The code may still fit the value."""
    cause = error.__cause__
    while isinstance(cause, CodecError):
        cause = cause.__cause__
    return Failure.of(cause) if isinstance(cause, OSError) else None


def digest_of(*parts: object) -> int:
    """Return a hash of texts, numbers and bytes that is the same in every process."""
    return xxh3_64_intdigest(msgspec.msgpack.encode(parts))


def without_shapes(arguments: bytes) -> bytes:
    """Return the arguments of a call as a release without shapes stored them, for a digest from then."""
    with suppress(msgspec.DecodeError):
        stored = _ARGUMENTS.decode(arguments)
        return msgspec.msgpack.encode({name: without_shape(one) for name, one in stored.items()})
    return arguments


def plain_arguments(arguments: bytes) -> dict[str, Any] | None:
    """Return the arguments of a stored call by name, as plain data; None if they are missing or damaged."""
    with suppress(msgspec.DecodeError, CodecError):
        return {name: decode_value(one) for name, one in _ARGUMENTS.decode(arguments).items()}
    return None


def abridged(arguments: bytes) -> bytes:
    """Return the arguments of a call for its history, with a text in place of each large one."""
    if len(arguments) > SHOWN_BYTES_MAX:
        with suppress(msgspec.DecodeError):
            stored = _ARGUMENTS.decode(arguments)
            large = {name: len(one) for name, one in stored.items() if len(one) > SHOWN_BYTES_MAX}
            texts = {name: encode_value(f"<{size:,} bytes>") for name, size in large.items()}
            return msgspec.msgpack.encode(stored | texts)
    return arguments


class Signature:
    """Encodes the arguments and the result of one function by its annotations.

    Arguments are stored by name. A later version of the function may reorder them, or add one with a default.
    """

    def __init__(self, function: Callable[..., object], name: str) -> None:
        self._name = name
        self._signature = inspect.signature(function)
        self._namespace = getattr(annotated_function(function), "__globals__", {})
        parameters = self._signature.parameters.values()
        self._is_plain = all(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters)
        """Whether a call with all arguments needs no `bind`, which costs an eighth of an empty task."""

    @cached_property
    def result(self) -> ArgumentCodec:
        """The codec of the return value. It is lazy, because an annotation may name a later class."""
        what = f"the result of {self._name}"
        return ArgumentCodec.of(self._signature.return_annotation, self._namespace, what)

    @cached_property
    def _codecs(self) -> dict[str, ArgumentCodec]:
        return {name: self._codec(one) for name, one in self._signature.parameters.items()}

    def _codec(self, parameter: inspect.Parameter) -> ArgumentCodec:
        annotation: Any = parameter.annotation
        if parameter.kind is parameter.VAR_POSITIONAL:
            annotation = tuple[annotation, ...]
        elif parameter.kind is parameter.VAR_KEYWORD:
            annotation = dict[str, annotation]
        return ArgumentCodec.of(
            annotation, self._namespace, f"argument {parameter.name} of {self._name}"
        )

    def declare_first(self, annotation: Any) -> None:
        """Give the first parameter this annotation, whichever it has."""
        first, *rest = self._signature.parameters.values()
        self._signature = self._signature.replace(
            parameters=[first.replace(annotation=annotation), *rest]
        )

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object], limit: float) -> bytes:
        """Encode the arguments of a call.

        Raises:
            TypeError: they do not fit the parameters.
            CodecError: one cannot be stored, or all together exceed `limit` bytes.
        """
        encoded = msgspec.msgpack.encode(
            {
                name: self._codecs[name].encode(value, f"argument {name} of {self._name}", limit)
                for name, value in self._bind(args, kwargs)
            },
            order="sorted",
        )
        check_size(encoded, f"the call of {self._name}", limit)
        return encoded

    def plain_argument(self, encoded: bytes, name: str) -> Any:
        """Return an argument of a stored call, or its default, as plain data. Raise `KeyError` without."""
        stored, default = _ARGUMENTS.decode(encoded), self._signature.parameters[name].default
        if name not in stored and default not in (inspect.Parameter.empty, ...):
            stored[name] = self._codecs[name].encode(default, f"the default of {name}", math.inf)
        return decode_value(stored[name])

    def _bind(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> Iterable[tuple[str, object]]:
        if self._is_plain and not kwargs and len(args) == len(self._codecs):
            return zip(self._codecs, args, strict=True)
        try:
            return self._signature.bind(*args, **kwargs).arguments.items()
        except TypeError as error:
            raise TypeError(f"{self._name}{self._signature}: {error}") from None

    def decode(self, encoded: bytes) -> tuple[tuple[object, ...], dict[str, object]]:
        """Return the positional and the keyword arguments of a stored call.

        Raises:
            CodecError: they do not fit the current parameters or annotations.
        """
        try:
            stored = _ARGUMENTS.decode(encoded)
            if self._is_plain and stored.keys() == self._codecs.keys():
                return tuple([one.decode(stored[name]) for name, one in self._codecs.items()]), {}
            if unknown := stored.keys() - self._codecs.keys():
                raise TypeError(f"it has no parameter {min(unknown)}")
            bound = self._signature.bind_partial()
            bound.arguments.update(
                {name: self._codecs[name].decode(stored[name]) for name in stored}
            )
            args, kwargs = bound.args, bound.kwargs
            if len(stored) < len(self._codecs):
                self._signature.bind(*args, **kwargs)
        except (TypeError, CodecError, ConfigError, msgspec.DecodeError) as error:
            text = f"the stored arguments do not fit {self._name}: {message_of(error)}"
            raise CodecError(text) from error
        return args, kwargs


class Failure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored exception."""

    module: str
    kind: str
    message: str
    trace: str
    is_final: bool
    arguments: bytes | None
    attributes: dict[str, bytes]
    bases: tuple[tuple[str, str], ...] = ()
    """The module and the name of each base class below `Exception`."""
    cause: Failure | None = None
    """The `__cause__` of a `TaskFailedError`. It has none itself, so a chain of runs cannot make it grow."""

    @classmethod
    def of(cls, error: Exception) -> Failure:
        """Describe an exception. Its arguments and attributes are kept if they are plain data.

        This never raises, because the run would stay without an outcome.
        """
        failure = cls._without_cause(error)
        with suppress(Exception):
            if isinstance(error, TaskFailedError) and isinstance(error.__cause__, Exception):
                return msgspec.structs.replace(failure, cause=cls._without_cause(error.__cause__))
        return failure

    @classmethod
    def _without_cause(cls, error: Exception) -> Failure:
        kind = type(error)
        return cls(
            *_name_of(kind),
            message_of(error),
            _valid(_read(_full_trace, error, "")),
            _read(is_final, error, default=False),
            _read(lambda one: _encode_if_small(_arguments(one)), error, None),
            _read(_attributes, error, {}),
            tuple(
                _name_of(one)
                for one in kind.__mro__[1:]
                if issubclass(one, Exception) and one is not Exception
            ),
        )

    def __str__(self) -> str:
        return f"{self.kind}: {self.message}" if self.message else self.kind

    @property
    def root(self) -> str:
        """The exception that `raise … from` or a group has wrapped, or else this one."""
        inner, is_wrapped, _ = self.trace.partition(LED_TO)
        if not is_wrapped:
            return str(self)
        lines = itertools.dropwhile(lambda line: line.startswith(" "), inner.split("\n"))
        return "\n".join(lines).removesuffix(": ")

    def is_instance(self, kind: type[Exception]) -> bool:
        """Return whether the exception was of a class."""
        return kind is Exception or _name_of(kind) in ((self.module, self.kind), *self.bases)

    @property
    def retry_after(self) -> float:
        """The least number of seconds before the next attempt, see `RetryLaterError`."""
        if not self.is_instance(RetryLaterError):
            return 0.0
        encoded = self.attributes.get("retry_after")
        pause = None if encoded is None else decode_value(encoded)
        return min(pause, sys.float_info.max) if isinstance(pause, (int, float)) else 0.0

    def rebuild(self) -> Exception:
        """Return an exception of the same class, or a `TaskFailedError` if this process cannot build one."""
        own, *bases = (imported_class(*name) for name in ((self.module, self.kind), *self.bases))
        known = [one for one in (own, *bases) if one is not None]
        is_complete = own is not None and all(issubclass(own, one) for one in known)
        error = self._instance(own) if is_complete else None
        if error is None:
            error = self._stand_in(known)
        if self.trace:  # A frozen class rejects an assignment.
            vars(error)["__notes__"] = [f"It was raised here:\n{self.trace.rstrip()}"]
        if self.cause is not None:
            object.__setattr__(error, "__cause__", self.cause.rebuild())
        return error

    def _stand_in(self, known: list[type[Exception]]) -> Exception:
        """Return a `TaskFailedError` that also derives from the `known` classes, as far as they allow it.

        A handler must catch it in a replay too, although the step may have been what imported its class.
        """
        plain, text = _FinalError if self.is_final else TaskFailedError, str(self)
        # A class with a hook may register its subclasses.
        kinds = [
            one
            for one in dict.fromkeys((*known, plain))
            if type(one) is type
            and not any("__init_subclass__" in vars(base) for base in one.__mro__[:-1])
        ]
        leaves = [one for one in kinds if not any(one in other.__mro__[1:] for other in kinds)]
        members = {
            "__module__": plain.__module__,
            "__init__": Exception.__init__,  # That of a `UnicodeDecodeError` needs the whole input.
            "__str__": lambda _: text,
            "__getattr__": object.__getattribute__,
        }
        if leaves != [plain]:
            with suppress(TypeError):  # The classes cannot be combined.
                error = self._instance(type(plain.__name__, tuple(leaves), members))
                if error is not None:
                    return error
        return plain(text)

    def _instance(self, kind: Any) -> Exception | None:
        args: Any = (self.message,) if self.arguments is None else decode_value(self.arguments)
        if _is_validation_error(kind):
            return _validation_error(kind, *args)
        with suppress(Exception):
            attributes = {name: decode_value(one) for name, one in self.attributes.items()}
            for error in assembled(kind, args, attributes):
                with suppress(Exception):
                    if _is_http_error(kind):
                        _complete_http_error(error)
                    hasattr(
                        error, "no such attribute"
                    )  # A `__getattr__` may need what was not kept.
                    return error
        return None


class _FinalError(TaskFailedError, CodecError):
    """Stands in for an exception that must not be retried."""


def _is_validation_error(kind: type) -> bool:
    """Return whether this is Pydantic's error, which has neither `args` nor an ordinary constructor."""
    return kind is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


def _is_http_error(kind: type) -> bool:
    """Return whether this is urllib's error, which is also a response with headers and a file."""
    return getattr(sys.modules.get("urllib.error"), "HTTPError", None) in kind.__mro__


def _complete_http_error(error: Any) -> None:
    """Give urllib's error its stored headers, and an empty body."""
    from http.client import HTTPMessage  # noqa: PLC0415  # heavy

    headers, values = HTTPMessage(), vars(error)
    for name, value in values.get("hdrs") or ():
        headers[name] = value
    initialize = sys.modules["urllib.error"].HTTPError.__init__
    initialize(error, values.get("url"), error.code, error.msg, headers, BytesIO())


def _read(part: Callable[[Any], T], error: BaseException, default: T) -> T:
    """Return a part of an exception, or `default`. Any property or method of its class may raise."""
    with suppress(Exception, SystemExit):
        return part(error)
    return default


def _name_of(kind: type) -> tuple[str, str]:
    return _valid(str(kind.__module__)), _valid(kind.__qualname__)


def _attributes(error: Exception) -> dict[str, bytes]:
    values = state_of(error)[1]
    if _is_http_error(type(error)) and hasattr(values.get("hdrs"), "items"):
        values["hdrs"] = list(values["hdrs"].items())
    encoded = {_valid(str(name)): _encode_if_small(value) for name, value in values.items()}
    return {name: value for name, value in encoded.items() if value is not None}


def _arguments(error: Any) -> Any:
    if not _is_validation_error(type(error)):
        return tuple(state_of(error)[0])
    # The input is left out, because a model may hide it from errors.
    return (error.title, *((one["type"], one["msg"], one["loc"]) for one in error.errors()))


def _validation_error(kind: Any, title: str, *lines: Any) -> Exception:
    custom = sys.modules["pydantic_core"].PydanticCustomError
    details = [
        {"type": custom(name, text), "loc": place, "input": None} for name, text, place in lines
    ]
    error: Exception = kind.from_exception_data(title, details, hide_input=True)
    return error


def _full_trace(error: Exception) -> str:
    if (root := _read(_root_cause, error, error)) is error:
        return _trace(error)
    cause = f"{_trace(root)}{type(root).__qualname__}: {message_of(root)}"
    return f"{cause}{LED_TO}{_trace(error)}"


def _trace(error: Exception) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    foreign = [one for one in frames if not one.filename.startswith(PACKAGE)]
    text = "".join(traceback.format_list(foreign))
    return text if len(text) <= TEXT_MAX else f"  …{text[3 - TEXT_MAX :]}"


def _root_cause(error: Exception) -> Exception:
    """Follow `raise … from`, and the first exception of each group."""
    for _ in range(CAUSES_MAX):
        inner = error.exceptions[0] if isinstance(error, ExceptionGroup) else error.__cause__
        # The cause of a `CodecError` may quote the value, which must not reach the log.
        if not isinstance(inner, Exception) or isinstance(error, CodecError):
            break
        error = inner
    return error


def message_of(error: BaseException) -> str:
    """Return the text of an exception in a form that can be stored; empty if its `__str__` raises."""
    return _read(lambda one: _valid(_cut(str(one))), error, "")


def _cut(text: str) -> str:
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 1]}…"


def _valid(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _encode_if_small(value: object) -> bytes | None:
    with suppress(Exception):  # A lazy object may raise anything when it is inspected.
        if len(encoded := encode_value(value, notes=False)) <= FAILURE_BYTES_MAX:
            return encoded
    return None
