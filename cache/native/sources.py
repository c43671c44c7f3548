"""Finds the C sources. The build records their digest in the core, and the import compares it."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent


def sources_digest() -> str | None:
    """Return the digest of the C sources, or None if an installer left them out."""
    sources = [path.read_bytes() for path in sorted(FOLDER.glob("[!.]*.[ch]"))]
    return hashlib.sha256(b"\0".join(sources)).hexdigest() if sources else None
