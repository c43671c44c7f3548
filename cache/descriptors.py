"""Detects a temporary lack of file descriptors. A file that cannot be opened then may still exist."""

from __future__ import annotations

import errno
import os


def is_descriptor_limit(error: OSError) -> bool:
    """Return whether a call has failed because the process or the system has no free file descriptor."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def lacks_descriptors() -> bool:
    """Return whether this process can open no file or socket now."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return is_descriptor_limit(error)
    return False
