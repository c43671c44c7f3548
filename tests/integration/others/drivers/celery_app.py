"""The tasks of a Celery worker whose broker and result backend are at `QUEUE_URL`."""

import os

from celery import Celery

app = Celery(broker=os.environ["QUEUE_URL"], backend=os.environ["QUEUE_URL"])


@app.task(name="add")
def add(one, other):
    return one + other


@app.task(name="total")
def total(numbers):
    return sum(numbers)
