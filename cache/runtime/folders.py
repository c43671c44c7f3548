"""Makes files and folders durable."""

from __future__ import annotations

import os
from pathlib import Path


def sync_data(file: int) -> None:
    """Flush the contents of an open file."""
    getattr(os, "fdatasync", os.fsync)(file)  # macOS has no `fdatasync`.


def sync_folder(folder: Path) -> None:
    """Flush the names in `folder`. Without this, a power cut may lose a new file that was itself flushed."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
