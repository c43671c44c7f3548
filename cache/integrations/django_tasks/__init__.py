"""A backend for Django's `TASKS`, and as an entry of `INSTALLED_APPS` the command `cache_worker`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cache.runtime.exports import lazily

if TYPE_CHECKING:
    from cache.integrations.django_tasks.backend import Backend as Backend


# The backend needs Django 6, and the command does not.
__getattr__, __dir__ = lazily(__name__, {"integrations.django_tasks.backend": "Backend"})
