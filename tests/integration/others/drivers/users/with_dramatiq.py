import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=os.environ["QUEUE_URL"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["QUEUE_URL"])))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def double(number):
    return 2 * number


def once(number):
    assert 2 * number == double.send(number).get_result(block=True, timeout=60_000)
