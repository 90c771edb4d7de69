"""Covers what the conformance suite cannot: slow loops, cancellation and abandoned watches."""

from __future__ import annotations

import asyncio
import threading
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from fanfare import Client, aio
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from .helpers import TIMEOUT, eventually, serve


def change(scope: str, sequence: int = 0) -> pb.WatchChange:
    frame = pb.Frame(position=pb.Position(epoch=1, sequence=sequence)) if sequence else None
    return pb.WatchChange(scope=scope, frame=frame)


class Service(rpc.FanfareServiceServicer):
    def __init__(self) -> None:
        self.proceed = threading.Event()
        self.ended = threading.Event()

    def Watch(self, request: Any, context: Any) -> Iterator[pb.WatchResponse]:
        context.add_callback(self.ended.set)
        context.add_callback(self.proceed.set)
        yield pb.WatchResponse(changes=[change("a", 1), change("b", 1)], synced=pb.Synced())
        self.proceed.wait(TIMEOUT)
        for one in (change("a", 2), change("brief", 1), change("a", 3), change("brief"), change("b")):
            yield pb.WatchResponse(changes=[one])
        self.ended.wait(TIMEOUT)


class WatchTest(unittest.TestCase):
    def setUp(self) -> None:
        self.service = Service()
        self.target = serve(self, self.service)

    def test_slow_loop_gets_merged_changes(self) -> None:
        with Client(self.target) as client, client.watch("c", "") as watch:
            next(watch)
            self.service.proceed.set()
            eventually("all changes have arrived", lambda: "b" in watch._map._pending)
            update = next(watch)
        self.assertEqual((update.changed, update.removed), (["a"], ["b"]))
        self.assertEqual({scope: entry.position.sequence for scope, entry in update.entries.items()}, {"a": 3})

    def test_leaving_the_loop_ends_the_call(self) -> None:
        with Client(self.target) as client:
            for _ in client.watch("c", ""):
                break
            self.assertTrue(self.service.ended.wait(TIMEOUT / 2))

    def test_closing_the_client_ends_the_loop(self) -> None:
        with ThreadPoolExecutor(1) as pool, Client(self.target) as client:
            watch = client.watch("c", "")
            next(watch)
            rest = pool.submit(list, watch)
        self.assertEqual(rest.result(), [])

    def test_asyncio_cancellation_loses_nothing_and_leaving_ends_the_call(self) -> None:
        async def run() -> None:
            async with aio.Client(self.target) as client:
                watch = client.watch("c", "")
                await watch.__anext__()
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(watch.__anext__(), 0.01)
                self.service.proceed.set()
                async for update in watch:
                    if list(update.entries) == ["a"]:
                        break
                del watch
                self.assertTrue(await asyncio.to_thread(self.service.ended.wait, TIMEOUT / 2))

        asyncio.run(run())
