"""Tests the idle timeout against a server that stops sending."""

from __future__ import annotations

import asyncio
import threading
import unittest
from collections.abc import Iterator
from typing import Any

import grpc

from fanfare import Client, Frame, Interrupted, Start, Subscribed, aio
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from . import test_aio
from .helpers import TIMEOUT, eventually, serve
from .test_client import next_event
from .test_resumption import frames, subscribed

IDLE_TIMEOUT = 0.6


class StallingService(rpc.FanfareServiceServicer):
    """Stalls the first call, after sending a Subscribed notice if sends_subscribed is set.

    Later calls send one frame, then only heartbeats until the idle timeout has passed, and
    then a second frame.
    """

    def __init__(self, sends_subscribed: bool) -> None:
        self.sends_subscribed = sends_subscribed
        self.calls = 0
        self.stop = threading.Event()
        self.first_call_ended = threading.Event()

    def Subscribe(self, request: pb.SubscribeRequest, context: Any) -> Iterator[pb.SubscribeResponse]:
        self.calls += 1
        if self.calls == 1:
            context.add_callback(self.first_call_ended.set)
            if self.sends_subscribed:
                yield subscribed(0)
            self.stop.wait(TIMEOUT)
            return
        after = request.after.sequence
        yield subscribed(after, resumed=request.HasField("after"))
        yield frames(after + 1)
        for _ in range(12):
            self.stop.wait(IDLE_TIMEOUT / 10)
            yield pb.SubscribeResponse(heartbeat=pb.Heartbeat(position=pb.Position(epoch=7, sequence=after + 1)))
        yield frames(after + 2)
        self.stop.wait(TIMEOUT)


class IdleTest(unittest.IsolatedAsyncioTestCase):
    def serve(self, sends_subscribed: bool) -> StallingService:
        self.servicer = StallingService(sends_subscribed)
        self.target = serve(self, self.servicer)
        self.addCleanup(self.servicer.stop.set)
        return self.servicer

    def test_reconnects_after_idle_timeout(self) -> None:
        for sends_subscribed in (True, False):
            with self.subTest(sends_subscribed=sends_subscribed):
                servicer = self.serve(sends_subscribed)
                with Client(self.target, backoff=(0.01, 0.01), idle_timeout=IDLE_TIMEOUT) as client:
                    subscription = client.subscribe("c", "s")
                    if sends_subscribed:
                        error = next_event(subscription, Interrupted).error
                        self.assertEqual(error.code, grpc.StatusCode.UNAVAILABLE)
                        self.assertIn("idle timeout", error.message)
                    self.assertEqual(next_event(subscription, Frame).payload, b"1")
                    self.assertTrue(servicer.first_call_ended.wait(TIMEOUT))
                    # Heartbeats keep the second call alive.
                    self.assertEqual(next_event(subscription, Frame).payload, b"2")
                    self.assertEqual(servicer.calls, 2)

    async def test_reconnects_after_idle_timeout_with_asyncio(self) -> None:
        for sends_subscribed in (True, False):
            with self.subTest(sends_subscribed=sends_subscribed):
                servicer = self.serve(sends_subscribed)
                async with aio.Client(self.target, backoff=(0.01, 0.01), idle_timeout=IDLE_TIMEOUT) as client:
                    subscription = client.subscribe("c", "s")
                    if sends_subscribed:
                        self.assertIn(
                            "idle timeout", (await test_aio.next_event(subscription, Interrupted)).error.message
                        )
                    self.assertEqual((await test_aio.next_event(subscription, Frame)).payload, b"1")
                    self.assertEqual((await test_aio.next_event(subscription, Frame)).payload, b"2")
                    self.assertEqual(servicer.calls, 2)

    async def test_canceled_waits_do_not_reset_timeout(self) -> None:
        servicer = self.serve(sends_subscribed=True)
        async with aio.Client(self.target, backoff=(0.01, 0.01), idle_timeout=IDLE_TIMEOUT) as client:
            subscription = client.subscribe("c", "s")
            await test_aio.next_event(subscription, Subscribed)
            for _ in range(1000):
                try:
                    event = await asyncio.wait_for(subscription.__anext__(), IDLE_TIMEOUT / 3)
                except asyncio.TimeoutError:
                    continue
                if isinstance(event, Interrupted):
                    self.assertIn("idle timeout", event.error.message)
                    break
            else:
                self.fail("the idle timeout did not fire")
            self.assertEqual(servicer.calls, 1)

    def test_idle_timeout_applies_only_while_reading(self) -> None:
        servicer = self.serve(sends_subscribed=True)
        with Client(self.target, backoff=(0.01, 0.01), idle_timeout=IDLE_TIMEOUT) as client:
            unread_sub = client.subscribe("c", "unread")
            next_event(unread_sub, Subscribed)
            active_sub = client.subscribe("c", "reading", Start.after("7-4"))
            self.assertEqual(next_event(active_sub, Frame).payload, b"5")
            self.assertEqual(next_event(active_sub, Frame).payload, b"6")  # takes longer than IDLE_TIMEOUT
            self.assertFalse(servicer.first_call_ended.is_set())

    def test_close_stops_watchdog_thread(self) -> None:
        def count_watchdogs() -> int:
            return sum(thread.name == "fanfare-idle" for thread in threading.enumerate())

        self.serve(sends_subscribed=True)
        initial_count = count_watchdogs()
        with Client(self.target, idle_timeout=10 * TIMEOUT) as client:
            next_event(client.subscribe("c", "s"), Subscribed)
            self.assertEqual(count_watchdogs(), initial_count + 1)
        eventually("the watchdog thread exits", lambda: count_watchdogs() <= initial_count)
