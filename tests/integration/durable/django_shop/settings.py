import os

import django

SECRET_KEY = "made up"
USE_TZ = True
INSTALLED_APPS = ["cache.integrations.django_tasks"]
ROOT_URLCONF = f"{__package__}.commit_cases"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "ATOMIC_REQUESTS": True},
    "other": {"ENGINE": "django.db.backends.sqlite3"},
}
for one in DATABASES.values():
    one["NAME"] = ":memory:"
JOBS_URL = os.environ.get("JOBS_URL", "local://")
if django.VERSION >= (6,):
    TASKS = {
        "default": {
            "BACKEND": "cache.integrations.django_tasks.Backend",
            "QUEUES": ["default", "mail"],
            "OPTIONS": {"location": JOBS_URL, "worker": JOBS_URL == "local://"},
        }
    }
