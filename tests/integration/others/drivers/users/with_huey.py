import os

from huey import RedisHuey

huey = RedisHuey(url=os.environ["QUEUE_URL"])


@huey.task()
def double(number):
    return 2 * number


def once(number):
    assert 2 * number == double(number).get(blocking=True, timeout=60)
