"""The tests of the project."""

import os
import subprocess
import sys

from asgiref.testing import ApplicationCommunicator
from channels.generic.websocket import AsyncWebsocketConsumer
from django.conf import settings
from django.core.cache import cache, caches
from django.test import SimpleTestCase, TransactionTestCase

from cache import SyncCache

shop = SyncCache.shared(settings.URL)


class Isolation(SimpleTestCase):
    def test_the_site_is_out_of_reach(self):
        assert cache.get("live") is None
        assert shop.get(":1:live") is None
        cache.clear()
        cache.set("made", 1)
        with shop.consistent_lock("l"):
            shop.set("made", 1)

    def test_a_parallel_worker_has_its_own_cache(self):
        caches["default"].shared.set("mine", 1)
        is_apart = os.environ["START_METHOD"] == "fork"  # `shop` is then that of the parent.
        assert shop.exists("mine") != is_apart

    def test_a_child_process_shares_the_cache_of_its_test(self):
        assert cache.get("child") is None
        script = f"import cache; cache.SyncCache.open({settings.URL!r}).set(':1:child', 1)"
        subprocess.run([sys.executable, "-c", script], check=True)
        assert 1 == cache.get("child")


class Chat(AsyncWebsocketConsumer):
    groups = ("room",)

    async def receive(self, text_data):
        await self.channel_layer.group_send("room", {"type": "said", "text": text_data})

    async def said(self, event):
        await self.send(event["text"])


class Consumers(TransactionTestCase):
    async def test_a_message_reaches_all_sockets_of_a_group(self):
        sockets = [ApplicationCommunicator(Chat.as_asgi(), {"type": "websocket"}) for _ in range(2)]
        for socket in sockets:
            await socket.send_input({"type": "websocket.connect"})
            await socket.receive_output(60)
        await sockets[0].send_input({"type": "websocket.receive", "text": "hello"})
        for socket in sockets:
            assert "hello" == (await socket.receive_output(60))["text"]
            await socket.send_input({"type": "websocket.disconnect", "code": 1000})
            await socket.wait(60)
