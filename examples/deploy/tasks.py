"""The cache and a Celery task. CACHE_URL decides whether a container is a member or a client."""

import os

from celery import Celery

from cache import SyncCache

shop = SyncCache.open(os.environ.get("CACHE_URL", "cluster://siblings/shop"), ttl="1h")
celery = Celery("shop", broker=os.environ.get("BROKER_URL"))


@celery.task
def halve_price(item: str) -> None:
    with shop.lock(item):  # Otherwise two workers could halve the same old price.
        shop.set(item, shop.get(item, 0) // 2)
