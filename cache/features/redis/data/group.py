"""`CommandGroup`: collects the commands of one module as rows of the command table."""

from __future__ import annotations

from collections.abc import Callable

from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.command import ONE_KEY, Apply, FindKeys, RespCommand
from cache.features.redis.replies import ReplyError

Keys = tuple[int, int, int] | FindKeys


class CommandGroup:
    """Decorates functions as commands. The first line of a docstring is the summary for `COMMAND DOCS`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.commands: list[RespCommand] = []

    def read(
        self, names: str, arity: int, since: str, *flags: str, keys: Keys = ONE_KEY
    ) -> Callable[[Apply], Apply]:
        """Add a command that changes nothing, under each of the `names` that spaces separate."""
        return self.add(names, arity, since, "readonly", *flags, keys=keys)

    def write(
        self, names: str, arity: int, since: str, *flags: str, keys: Keys = ONE_KEY
    ) -> Callable[[Apply], Apply]:
        """Add a command that may change its keys. It raises `ReplyError` only before it does."""
        return self.add(names, arity, since, "write", *flags, keys=keys)

    def add(
        self, names: str, arity: int, since: str, *flags: str, keys: Keys
    ) -> Callable[[Apply], Apply]:
        """Add a command with exactly these flags."""

        def decorate(apply: Apply) -> Apply:
            self.commands += [
                RespCommand(
                    name=name,
                    arity=arity,
                    group=self._name,
                    summary=(apply.__doc__ or "").partition("\n")[0],
                    since=since,
                    handler=None,
                    apply=apply,
                    flags=(*flags, "movablekeys") if callable(keys) else flags,
                    keys=(0, 0, 0) if callable(keys) else keys,
                    find_keys=keys if callable(keys) else None,
                )
                for name in names.split()
            ]
            return apply

        return decorate


def counted_keys(at: int, *, after_target: bool = False) -> FindKeys:
    """Return the key finder of a command whose word `at` is the number of the keys that follow."""

    def find(words: list[bytes]) -> list[bytes]:
        try:
            count = max(0, integer(words[at]))
        except ReplyError:
            count = 0  # The command itself reports it.
        return words[1 : 1 + after_target] + words[at + 1 : at + 1 + count]

    return find


def split_keys(words: list[bytes], at: int) -> tuple[list[bytes], list[bytes]]:
    """Return the keys that the word `at` counts, and the words after them."""
    count = integer(words[at])
    if count < 1:
        raise ReplyError("ERR numkeys should be greater than 0")
    if at + count >= len(words):
        raise ReplyError(SYNTAX)
    return words[at + 1 : at + 1 + count], words[at + 1 + count :]


def pairs(words: list[bytes], start: int) -> list[tuple[bytes, bytes]]:
    """Return the words from `start` in pairs, or raise `ReplyError` if one is left."""
    if (len(words) - start) % 2:
        raise wrong_count(words)
    return list(zip(words[start::2], words[start + 1 :: 2], strict=True))


def wrong_count(words: list[bytes]) -> ReplyError:
    """Return the error for a wrong number of arguments."""
    return ReplyError(f"ERR wrong number of arguments for '{words[0].decode()}' command")
