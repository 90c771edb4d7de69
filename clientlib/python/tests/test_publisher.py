"""Tests of the ordered publisher. The conformance suite covers ordering across a failover."""

from __future__ import annotations

import asyncio
import threading
import unittest
from unittest import mock

from fanfare import Client, ExpectationFailed, FanfareError, FrameInput, StreamSealed, aio

from .helpers import TIMEOUT, Server


class PublisherTest(unittest.TestCase):
    server: Server

    @classmethod
    def setUpClass(cls) -> None:
        cls.server = Server()
        cls.addClassCleanup(cls.server.close)

    def test_stops_at_the_rejected_frame(self) -> None:
        queued = threading.Event()
        # The token callback delays the first request, so that the other frames form a batch.
        with Client(self.server.target, token=lambda _: str(queued.wait(TIMEOUT))) as client:
            publisher = client.publisher()
            for text in "aéc":
                publisher.publish(FrameInput("rejected", payload=text))
            rejected = publisher.publish(FrameInput("rejected", expected_sequence=9))
            unsent = publisher.publish(FrameInput("rejected", seal=True))
            queued.set()
            self.assertRaises(ExpectationFailed, publisher.flush)
            self.assertRaises(ExpectationFailed, rejected.result)
            self.assertRaises(ExpectationFailed, publisher.publish, FrameInput("rejected"))
            self.assertIs(type(unsent.exception()), FanfareError)
            page = client.read_frames("rejected")
            self.assertEqual([frame.payload.decode() for frame in page.frames], list("aéc"))
            self.assertFalse(page.sealed)

    def test_splits_batches_and_applies_backpressure(self) -> None:
        async def run() -> None:
            async with aio.Client(self.server.target) as client, client.publisher() as publisher:
                results = [await publisher.publish(FrameInput("large", payload=bytes(1 << 19))) for _ in range(10)]
                self.assertEqual([result.done() for result in results], [True] * 9 + [False])
                results[-1].cancel()
                await publisher.flush()
                self.assertEqual((await client.get_stream("large")).head.sequence, 10)

        with mock.patch("fanfare._publisher.MAX_QUEUED_BYTES", 9 << 19):
            asyncio.run(run())

    def test_exit_reports_an_ignored_failure(self) -> None:
        async def run() -> None:
            async with aio.Client(self.server.target) as client, client.publisher() as publisher:
                await publisher.publish(FrameInput("sealed", seal=True))
                await publisher.publish(FrameInput("sealed"))

        self.assertRaises(StreamSealed, asyncio.run, run())
