"""The tests of channels_redis, the Channels project's layer for production, that state what a layer does."""

import secrets
import sys

import pytest
from channels_redis.core import RedisChannelLayer
from target import IS_REDIS, URL

from cache.integrations.channels import Layer

sys.path.insert(0, "tests")  # It is no package.
import test_core
from test_core import *

OMITTED = (
    "test_custom_group_key_format",
    "test_default_group_key_format",
    "test_receive_buffer_respects_capacity",
    "test_reject_bad_client_prefix",  # Here, any process may receive from any channel.
    "test_message_expiry__group_send__one_channel_expires_message",  # It expects a message twice.
)


def make_layer(hosts=None, **options):
    """Replace the suite's fixed address by the server under test."""
    options["prefix"] = secrets.token_hex(4)
    if IS_REDIS:
        return RedisChannelLayer(hosts=[URL], **options)
    layer = Layer(URL, **options)
    layer.close_pools = layer.close
    return layer


test_core.RedisChannelLayer = make_layer
for name in OMITTED:
    del globals()[name]
if not IS_REDIS:  # It is an expected failure only with redis-py.
    test_core.test_receive_cancel.pytestmark = [pytest.mark.asyncio.mark]
