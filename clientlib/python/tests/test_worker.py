"""Tests the logic that both workers share, without a server and with a fake clock."""

from __future__ import annotations

import logging.handlers
import queue
import unittest
from typing import Any, Optional
from unittest import mock

import grpc

from fanfare import Client, RetryAfter
from fanfare._worker import Lease, WorkerBase
from fanfare.errors import FanfareError
from fanfare.v1 import task_pb2 as pb


class InstantWorker(WorkerBase):
    handler_error: Optional[Exception] = None

    def _start_handler(self, lease: Lease) -> None:
        self._handle_handler_exit(lease, self.handler_error)


class WorkerTestCase(unittest.TestCase):
    """Provides a worker that has just sent the result of a task."""

    def setUp(self) -> None:
        self.now = 0.0
        self.warnings: queue.Queue[logging.LogRecord] = queue.Queue()
        logger = logging.Logger("test", logging.WARNING)
        logger.addHandler(logging.handlers.QueueHandler(self.warnings))
        patch = mock.patch.multiple("fanfare._worker", time=mock.Mock(monotonic=lambda: self.now), logger=logger)
        patch.start()
        self.addCleanup(patch.stop)
        client = Client("127.0.0.1:1")
        self.addCleanup(client.close)
        self.worker = InstantWorker(client, pb.WorkStart(), 1, None, 30)
        self.addCleanup(self.worker._clean_up)
        self.sent: list[Any] = []
        self.respond(started={"lease": {"seconds": 30}})
        self.respond(claim={"task": {"id": 1}})

    def respond(self, **item: Any) -> None:
        self.worker._handle_response(pb.WorkResponse(**item), self.sent.append)
        self.worker._step()

    def is_resent_after(self, code: grpc.StatusCode) -> bool:
        self.respond(result={"request_id": self.sent[-1].request_id, "error": {"code": code.value[0]}})
        self.sent.clear()
        self.now += 1
        self.worker._step()
        return any(request.HasField("complete") for request in self.sent)


class WarningTest(WorkerTestCase):
    def test_retry_after_on_last_attempt(self) -> None:
        self.worker.handler_error = RetryAfter(0)
        for attempt, warnings in ((1, 0), (2, 1)):
            self.respond(claim={"task": {"id": 2, "attempt": attempt, "max_attempts": 2}})
            self.assertEqual(self.warnings.qsize(), warnings)

    def test_database_outage(self) -> None:
        for _ in range(50):
            self.respond(error={"code": grpc.StatusCode.UNAVAILABLE.value[0]})
            self.assertTrue(self.is_resent_after(grpc.StatusCode.UNAVAILABLE))
        self.assertEqual(self.warnings.qsize(), 3, "the lost lease, and one failed request per 30 s")
        self.assertFalse(self.is_resent_after(grpc.StatusCode.INVALID_ARGUMENT))
        self.assertEqual(self.warnings.qsize(), 4, "a permanent error is always a warning")

    def test_server_outage(self) -> None:
        for _ in range(50):
            self.worker._retry_delay(FanfareError(grpc.StatusCode.UNAVAILABLE, ""), 0)
        self.assertEqual(self.warnings.qsize(), 6)
        self.worker._retry_delay(FanfareError(grpc.StatusCode.UNAVAILABLE, ""), 3600)
        self.assertEqual(self.warnings.qsize(), 7, "a new outage is reported at once")


class UnconfirmedResultTest(WorkerTestCase):
    def test_outlasts_lease_until_refused(self) -> None:
        for _ in range(45):
            self.assertTrue(self.is_resent_after(grpc.StatusCode.UNAVAILABLE))
        self.assertFalse(self.is_resent_after(grpc.StatusCode.INVALID_ARGUMENT))

    def test_shortens_reconnect_delay(self) -> None:
        self.now += 45
        self.assertEqual(self.worker._retry_delay(FanfareError(grpc.StatusCode.UNAVAILABLE, "", retry_in=60), 0), 2)

    def test_does_not_prevent_stop(self) -> None:
        self.worker._handle_stop()
        self.assertIsNotNone(self.worker._step())
        self.now += 3600
        self.assertIsNone(self.worker._step())

    def test_number_is_limited(self) -> None:
        for _ in range(1000):
            self.assertEqual(self.sent[-1].credits, 1)
            self.respond(claim={"task": {"id": 1}})
        self.assertEqual(self.sent[-1].credits, 0)
        self.respond(result={"request_id": self.sent[-1].request_id})
        self.assertEqual(self.sent[-1].credits, 1)
