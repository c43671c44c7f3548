"""Peers from a file that a deployment tool, a configuration volume or an operator writes.

Each line has one address, and # begins a comment. The node rereads the file every `gossip.rejoin_interval`.
Replace the file by renaming, because a half-written line may be a valid address.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cache.cluster.config.checks import check_address, make_absolute
from cache.cluster.config.discovery import Discovery, Presence
from cache.cluster.ids import Address
from cache.errors import ConfigError, require
from cache.values.options import ADDRESS, read_fields

FILE_BYTES_MAX: Final = 256 * 1024
"""Maximum size of the file. A larger one would list more peers than a node uses."""


@dataclass(frozen=True, slots=True)
class PeersFile(Discovery, Presence):
    """Addresses in a text file, one `host:port` in each line."""

    path: str | Path
    """Path of the file, which may be created later and may change at any time."""

    def __post_init__(self) -> None:
        read_fields(self, "PeersFile ")
        is_path = isinstance(self.path, (str, Path)) and str(self.path) not in ("", ".")
        require(is_path, "PeersFile path", self.path, "must be the path of a file")
        make_absolute(self, "path")

    def presence(self) -> Presence:
        """Return this object, which has no per-node state."""
        return self

    async def find(self) -> Sequence[Address]:
        """Read the addresses from the file.

        Raises:
            OSError: the file cannot be read.
            ConfigError: a line is not an address. The node keeps using the last good result.
        """
        with Path(self.path).open("rb") as file:  # noqa: ASYNC230  (small, and on a local disk)
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise ConfigError(f"peers file {str(self.path)!r}: over {FILE_BYTES_MAX} bytes")
        return parse_peers(str(self.path), content)


def parse_peers(name: str, content: bytes) -> list[Address]:
    """Return the addresses in the content of a file.

    Raises:
        ConfigError: the content is not UTF-8, or a line is not an address with a port.
    """
    try:
        lines = content.decode("utf-8-sig").splitlines()
    except UnicodeDecodeError as error:
        raise ConfigError(f"peers file {name!r}: is not UTF-8 text") from error
    found = []
    for number, line in enumerate(lines, 1):
        place = f"peers file {name!r}, line {number}"
        if text := ADDRESS.read(place, line.partition("#")[0]):
            check_address(place, text, port_required=True)
            found.append(Address(text))
    return found
