"""A backend for Django's `TASKS`, and as an entry of `INSTALLED_APPS` the command `cache_worker`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cache.integrations.django_tasks.backend import Backend as Backend


def __getattr__(name: str) -> object:
    """Import the backend on first use, because it needs Django 6 and the command does not."""
    if name != "Backend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from cache.integrations.django_tasks.backend import Backend  # noqa: PLC0415

    return Backend
