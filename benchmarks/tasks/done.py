"""Counts finished tasks in the size of a file, which costs every contender the same."""

import functools
import os


def count_done() -> None:
    os.write(_file(), b".")


@functools.cache
def _file() -> int:
    return os.open(os.environ["BENCH_DONE"], os.O_WRONLY | os.O_APPEND)
