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
        all_frames_queued = threading.Event()
        # The token callback delays the first request, so that the other frames form a batch.
        with Client(self.server.target, token=lambda _: str(all_frames_queued.wait(TIMEOUT))) as client:
            publisher = client.publisher()
            for text in "aéc":
                publisher.publish(FrameInput("rejected", payload=text))
            rejected_future = publisher.publish(FrameInput("rejected", expected_sequence=9))
            unsent_future = publisher.publish(FrameInput("rejected", seal=True))
            all_frames_queued.set()
            self.assertRaises(ExpectationFailed, publisher.flush)
            self.assertRaises(ExpectationFailed, rejected_future.result)
            self.assertRaises(ExpectationFailed, publisher.publish, FrameInput("rejected"))
            self.assertIs(type(unsent_future.exception()), FanfareError)
            page = client.read_frames("rejected")
            self.assertEqual([frame.payload.decode() for frame in page.frames], list("aéc"))
            self.assertFalse(page.sealed)

    def test_splits_batches_and_applies_backpressure(self) -> None:
        frame_bytes = 512 * 1024

        async def run() -> None:
            async with aio.Client(self.server.target) as client, client.publisher() as publisher:
                futures = [await publisher.publish(FrameInput("large", payload=bytes(frame_bytes))) for _ in range(10)]
                # Nine frames fill the queue, so the tenth publish had to wait for them to be stored.
                self.assertEqual([future.done() for future in futures], [True] * 9 + [False])
                # Canceling the future does not stop its frame from being published.
                futures[-1].cancel()
                await publisher.flush()
                self.assertEqual((await client.get_stream("large")).head.sequence, 10)

        with mock.patch("fanfare._publisher.MAX_QUEUED_BYTES", 9 * frame_bytes):
            asyncio.run(run())

    def test_context_manager_raises_the_error_of_an_unawaited_publish(self) -> None:
        async def run() -> None:
            async with aio.Client(self.server.target) as client, client.publisher() as publisher:
                await publisher.publish(FrameInput("sealed", seal=True))
                await publisher.publish(FrameInput("sealed"))

        self.assertRaises(StreamSealed, asyncio.run, run())
