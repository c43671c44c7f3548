"""The settings of the project. It writes to its cache before a test runner has set anything up."""

import multiprocessing
import os

from cache import SyncCache

URL = os.environ["SITE_URL"]
CACHES = {"default": {"BACKEND": "cache.integrations.django.Cache", "LOCATION": URL}}
CHANNEL_LAYERS = {
    "default": {"BACKEND": "cache.integrations.channels.Layer", "CONFIG": {"url": URL}}
}
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    for name in ("default", "other")
}
USE_TZ = True

SyncCache.open(URL).set("early", 1)
if os.environ["START_METHOD"]:
    multiprocessing.set_start_method(os.environ["START_METHOD"], force=True)
