import os

from celery import Celery, chord

app = Celery(broker=os.environ["QUEUE_URL"], backend=os.environ["QUEUE_URL"])


@app.task(name="double")
def double(number):
    return 2 * number


@app.task(name="total")
def total(numbers):
    return sum(numbers)


def once(number):
    assert 2 * number + 2 == chord([double.s(number), double.s(1)], total.s()).delay().get(60)
