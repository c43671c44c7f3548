import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

# redis-py gives up after 5 s by default, also in a command that blocks for longer.
url = os.environ["QUEUE_URL"] + "?socket_timeout=90"
broker = RedisBroker(url=url)
broker.add_middleware(Results(backend=RedisBackend(url=url)))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def double(number):
    return 2 * number


def once(number):
    assert 2 * number == double.send(number).get_result(block=True, timeout=60_000)
