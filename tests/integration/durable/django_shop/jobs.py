from django.conf import settings

from cache.durable import App, SyncApp

app = App(settings.JOBS_URL)
jobs = SyncApp(app, worker=settings.JOBS_URL == "local://")


@app.task
def double(number: int) -> int:
    return 2 * number
