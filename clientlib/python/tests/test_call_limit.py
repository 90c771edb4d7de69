"""Tests against a server that limits the concurrent HTTP/2 streams of a connection."""

from __future__ import annotations

import threading
import unittest
from collections.abc import Iterator
from typing import Any

from fanfare import Client, FanfareError, Interrupted, Subscribed, aio
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from .helpers import serve
from .test_client import next_event
from .test_resumption import subscribed


class NoFramesService(rpc.FanfareServiceServicer):
    """Keeps each Subscribe call open without sending frames, so that it occupies an HTTP/2 stream."""

    def Subscribe(self, request: pb.SubscribeRequest, context: Any) -> Iterator[pb.SubscribeResponse]:
        call_ended = threading.Event()
        if context.add_callback(call_ended.set):
            yield subscribed(0)
            call_ended.wait()

    def Publish(self, request: pb.PublishRequest, context: Any) -> pb.PublishResponse:
        return pb.PublishResponse()


class CallLimitTest(unittest.IsolatedAsyncioTestCase):
    def test_works_beyond_100_calls(self) -> None:
        with Client(serve(self, NoFramesService(), max_streams=100), idle_timeout=15) as client:
            subscriptions = [client.subscribe("c") for _ in range(101)]
            for subscription in subscriptions:
                self.assertIsInstance(next(subscription), Subscribed)
            client.publish("c", "", b"")

    async def test_works_beyond_100_calls_with_asyncio(self) -> None:
        async with aio.Client(serve(self, NoFramesService(), max_streams=100), idle_timeout=15) as client:
            subscriptions = [client.subscribe("c") for _ in range(101)]
            for subscription in subscriptions:
                self.assertIsInstance(await subscription.__anext__(), Subscribed)
            await client.publish("c", "", b"")

    def test_timeout_error_mentions_http2_stream_limit(self) -> None:
        with Client(serve(self, NoFramesService(), max_streams=1), idle_timeout=0.5) as client:
            subscription = client.subscribe("c")
            next_event(subscription, Subscribed)
            self.assertIn("HTTP/2", next_event(client.subscribe("c"), Interrupted).error.message)
            with self.assertRaisesRegex(FanfareError, "HTTP/2"):
                client.publish("c", "", b"", timeout=0.2)
