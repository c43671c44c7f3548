"""Django's tests of all cache backends, of the cache middleware and of cached sessions."""

import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

import django
import redis
from django.conf import settings
from django.core.management import call_command
from django.test import TestCase, override_settings
from target import IS_REDIS, URL

OURS, THEIRS = "cache.integrations.django.Cache", "django.core.cache.backends.redis.RedisCache"
BASE = {"BACKEND": THEIRS if IS_REDIS else OURS, "LOCATION": URL}

# Django's test package is called `cache`, too.
for alias, folder in (("cache_tests", "cache"), ("sessions_tests", "sessions_tests")):
    sys.modules[alias] = ModuleType(alias)
    sys.modules[alias].__path__ = [str(Path("tests", folder).resolve())]
settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={"default": BASE},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache_tests", "sessions_tests"],
    SECRET_KEY="made up",
    USE_TZ=False,
)
django.setup()
call_command("migrate", run_syncdb=True)
caches = sys.modules["cache.tests"] = import_module("cache_tests.tests")
sys.modules["cache.failing_cache"] = import_module("cache_tests.failing_cache")
sessions = import_module("sessions_tests.tests")


@override_settings(CACHES=caches.caches_setting_for_tests(BASE, caches.redis_excluded_caches))
class TestBackend(caches.BaseCacheTests, TestCase):
    incr_decr_type_error = redis.ResponseError if IS_REDIS else TypeError

    def tearDown(self):
        for alias in settings.CACHES:  # The suite expects one `clear` to cover all prefixes.
            caches.caches[alias].clear()


@override_settings(CACHES={"default": BASE, "other": {**BASE, "KEY_PREFIX": "other", "TIMEOUT": 1}})
class TestMiddleware(caches.CacheMiddlewareTest):
    pass


TestSessions = sessions.CacheSessionTests
TestSessionsInDatabase = sessions.CacheDBSessionTests
