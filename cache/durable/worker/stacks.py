"""Looks at the application's part of the current call stack."""

from __future__ import annotations

import contextlib
import dis
import inspect
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from cache.database.jobs.values import PACKAGE

OWN_FILES: Final = (str(Path(PACKAGE).parent) + os.sep, contextlib.__file__)

ROOTS: Final = ("Execution.conclude", "Fork._run_one")
"""These functions start a body or a branch. None of its code lies beyond them."""


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if not frame.f_code.co_filename.startswith(OWN_FILES):
            yield frame
        elif frame.f_code.co_qualname in ROOTS:
            return
        frame = frame.f_back


def location() -> str:
    """Return the file and line at which the application's code has called this package; "" if it has not."""
    return next((f"{one.f_code.co_filename}:{one.f_lineno}" for one in _frames()), "")


def is_guarded() -> bool:
    """Return whether the application's code is inside a `with` or a `try`, which would notice its end."""
    return any(_is_guarded_at(one.f_code, one.f_lasti) for one in _frames())


@lru_cache(maxsize=4096)
def _is_guarded_at(code: CodeType, offset: int) -> bool:
    """Follow the handlers around an instruction. Those that the compiler adds by itself begin otherwise."""
    bytecode = dis.Bytecode(code)
    names = {one.offset: one.opname for one in bytecode}
    entries = vars(bytecode)["exception_entries"]
    for _ in entries:
        offset = next((one.target for one in entries if one.start <= offset < one.end), -1)
        if names.get(offset) == "PUSH_EXC_INFO":
            return True
    return False
