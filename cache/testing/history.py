"""Histories of client operations and their results, which are the only input of the checkers.

An operation is *invoked* and ends as `ok` (it took effect and has a result), `fail` (it did not take effect
and never will) or `unknown` (it may take effect at any time after its invocation, or never). An operation
without an end is unknown. Times are seconds of one monotonic clock that all clients share.

A history file has one JSON event per line, in any order (`read_history` sorts them by time):

```
{"event": "invoke", "client": 2, "op": 7, "name": "write", "key": "x", "argument": 1, "at": 0.25}
{"event": "ok", "client": 2, "op": 7, "result": null, "at": 0.31}
```

`op` is unique per client. Each process may write its own file (`Recorder`); pass all files to `read_history`.
Bytes are written as `{"base64": "…"}`.
"""

from __future__ import annotations

import base64
import json
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final, TextIO

from cache.errors import CodecError


class Outcome(Enum):
    """The outcome of an operation, as its caller saw it."""

    OK = "ok"
    FAIL = "fail"
    """Certainly not applied. In this library, that is a `RejectedError`."""
    UNKNOWN = "unknown"
    """Possibly applied: any other error, or the process died during the call."""


@dataclass(slots=True)
class Operation:
    """One call."""

    name: str
    """Name of the operation. Each model in `cache.testing.models` lists the names that it knows."""
    key: str = ""
    """Key of the operation. Operations on different keys are independent."""
    argument: Any = None  # Any: what the call took, hashable (read_history makes tuples of lists)
    started_at: float = 0.0
    ended_at: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    result: Any = None  # Any: what the call returned, hashable; only when it ended ok
    client: int | str = 0
    """Id of the caller."""
    member: int = -1
    """Index of the member that the caller used."""
    ttl: float | None = None
    """Time to live of the written value in seconds, or None if it does not expire."""

    def __str__(self) -> str:
        argument = "" if self.argument is None else repr(self.argument)
        endings = {Outcome.OK: f" -> {self.result!r}", Outcome.FAIL: " failed"}
        key = f" {self.key}" if self.key else ""
        return f"{self.name}({argument}){key}{endings.get(self.outcome, ' unknown')}"


class Recorder:
    """Records one client's operations in memory, and optionally in a file, event by event.

    Call `begin` before an operation and `end` after it. Events are flushed at once and survive SIGKILL. A
    process that dies between the two calls leaves an operation with an unknown outcome.
    """

    def __init__(
        self,
        client: int | str,
        *,
        clock: Callable[[], float] = time.monotonic,
        file: TextIO | None = None,
    ) -> None:
        self.client = client
        self.operations: list[Operation] = []
        self._clock = clock
        self._file = file

    def begin(self, name: str, key: str = "", argument: Any = None) -> Operation:
        """Record the invocation of an operation. `argument` consists of JSON values or bytes."""
        operation = Operation(
            name, key, freeze(argument), started_at=self._clock(), client=self.client
        )
        self.operations.append(operation)
        if self._file is not None:
            self._write(_invocation(operation, len(self.operations)))
        return operation

    def end(self, operation: Operation, outcome: Outcome, result: Any = None) -> None:
        """Record the outcome of an operation. `result` consists of JSON values or bytes."""
        operation.ended_at = self._clock()
        operation.outcome = outcome
        operation.result = freeze(result)
        if self._file is not None:
            number = next(i for i, o in _numbered_backwards(self.operations) if o is operation)
            self._write(_completion(operation, number))

    def _write(self, event: dict[str, Any]) -> None:  # Any: JSON
        assert self._file is not None, "checked by the caller"
        self._file.write(json.dumps(event) + "\n")
        self._file.flush()


def _numbered_backwards(operations: list[Operation]) -> Iterator[tuple[int, Operation]]:
    return ((number, operations[number - 1]) for number in range(len(operations), 0, -1))


def write_history(operations: Iterable[Operation], path: Path) -> None:
    """Write a file that `read_history` reads."""
    numbers: dict[int | str, int] = {}
    lines = []
    for operation in operations:
        number = numbers[operation.client] = numbers.get(operation.client, 0) + 1
        lines.append(json.dumps(_invocation(operation, number)))
        if operation.ended_at < math.inf:
            lines.append(json.dumps(_completion(operation, number)))
    path.write_text("".join(line + "\n" for line in lines), "utf-8")


def read_history(*paths: Path) -> list[Operation]:
    """Return the operations of one or more files, in the order of their invocations.

    An incomplete last line is ignored, because the file's writer may have been killed.

    Raises:
        CodecError: a line is not a valid event. The message names the file and the line.
    """
    events = [event for path in paths for event in _events(path)]
    open_operations: dict[tuple[int | str, int], Operation] = {}
    operations = []
    for place, event in sorted(events, key=lambda found: found[1]["event"] != "invoke"):
        key = (event["client"], event["op"])
        if event["event"] == "invoke":
            if key in open_operations:
                raise CodecError(f"{place}: client {key[0]} uses op {key[1]} twice")
            operations.append(_invoked(event))
            open_operations[key] = operations[-1]
            continue
        operation = open_operations.get(key)
        if operation is None:
            raise CodecError(f"{place}: client {key[0]} ends op {key[1]}, which was not invoked")
        if operation.ended_at < math.inf:
            raise CodecError(f"{place}: client {key[0]} ends op {key[1]} twice")
        operation.ended_at = event["at"]
        operation.outcome = Outcome(event["event"])
        operation.result = freeze(_restored(event.get("result")))
        if operation.ended_at < operation.started_at:
            raise CodecError(f"{place}: client {key[0]} ends op {key[1]} before it was invoked")
    return sorted(operations, key=lambda operation: operation.started_at)


def freeze(value: Any) -> Any:
    """Return a JSON value with its lists and dictionaries as tuples, so that it is hashable."""
    if isinstance(value, list | tuple):
        return tuple(freeze(item) for item in value)
    if isinstance(value, dict):
        return tuple((freeze(key), freeze(item)) for key, item in value.items())
    return bytes(value) if isinstance(value, bytearray) else value


def _invocation(operation: Operation, number: int) -> dict[str, Any]:  # Any: JSON
    event: dict[str, Any] = {
        "event": "invoke",
        "client": operation.client,
        "op": number,
        "name": operation.name,
        "key": operation.key,
        "argument": _plain(operation.argument),
        "at": operation.started_at,
    }
    if operation.member >= 0:
        event["member"] = operation.member
    if operation.ttl is not None:
        event["ttl"] = operation.ttl
    return event


def _completion(operation: Operation, number: int) -> dict[str, Any]:  # Any: JSON
    return {
        "event": operation.outcome.value,
        "client": operation.client,
        "op": number,
        "result": _plain(operation.result),
        "at": operation.ended_at,
    }


def _invoked(event: dict[str, Any]) -> Operation:  # Any: JSON
    return Operation(
        event["name"],
        event.get("key", ""),
        freeze(_restored(event.get("argument"))),
        started_at=event["at"],
        client=event["client"],
        member=event.get("member", -1),
        ttl=event.get("ttl"),
    )


FIELDS: Final[dict[str, type | tuple[type, ...]]] = {
    "client": (int, str),
    "op": int,
    "at": (int, float),
}


def _events(path: Path) -> Iterator[tuple[str, dict[str, Any]]]:  # Any: JSON
    text = path.read_text("utf-8")
    complete = text.endswith("\n") or not text
    lines = text.splitlines()
    for number, line in enumerate(lines, 1):
        place = f"{path}, line {number}"
        if not line.strip():
            continue
        try:
            event = json.loads(line)
        except ValueError as error:
            if number == len(lines) and not complete:
                return
            raise CodecError(f"{place}: not JSON: {error}") from error
        if problem := _problem(event):
            raise CodecError(f"{place}: {problem}")
        yield place, event


def _problem(event: Any) -> str:  # Any: whatever JSON held
    if not isinstance(event, dict):
        return "not an object"
    if event.get("event") not in ("invoke", *(outcome.value for outcome in Outcome)):
        return f"event={event.get('event')!r}: must be invoke, ok, fail or unknown"
    for name, kind in FIELDS.items():
        if not isinstance(event.get(name), kind):
            return f"{name}={event.get(name)!r}: missing, or of the wrong type"
    if event["event"] == "invoke" and not isinstance(event.get("name"), str):
        return "an invocation needs a name"
    return ""


def _plain(value: Any) -> Any:  # Any: JSON values or bytes
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    return [_plain(item) for item in value] if isinstance(value, tuple) else value


def _restored(value: Any) -> Any:  # Any: JSON values
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return base64.b64decode(value["base64"])
    return [_restored(item) for item in value] if isinstance(value, list) else value
