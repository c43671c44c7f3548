import os

import django
from django.conf import settings
from django.db import connection
from django.test.utils import CaptureQueriesContext

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=os.environ["QUEUE_URL"],
    CACHEOPS={"contenttypes.*": {"ops": "all", "timeout": 600}},
)
django.setup()

from django.contrib.contenttypes.models import ContentType

with connection.schema_editor() as editor:
    editor.create_model(ContentType)
row = ContentType.objects.create(app_label="shop", model="0")


def once(number):
    row.model = str(number)
    row.save()
    with CaptureQueriesContext(connection) as queries:
        read = [ContentType.objects.get(app_label="shop").model for _ in range(3)]
    assert ([str(number)] * 3, 1) == (read, len(queries))
