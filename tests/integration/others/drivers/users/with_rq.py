import os

import redis
import rq

# redis-py gives up after 5 s by default, also in a command that blocks for longer.
queue = rq.Queue(connection=redis.Redis.from_url(os.environ["QUEUE_URL"], socket_timeout=90))


def once(number):
    first = queue.enqueue("operator.add", number, 1)
    second = queue.enqueue("operator.mul", number, 2, depends_on=first)
    assert 2 * number == second.latest_result(timeout=60).return_value
    assert number + 1 == first.return_value()
