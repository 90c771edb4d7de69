"""Tests that the asyncio client reports the server's status if a write races with the end of a call."""

from __future__ import annotations

import asyncio
import threading
import time
import unittest
from collections.abc import Iterator
from typing import Any
from unittest import mock

import grpc

from fanfare import FanfareError, FrameInput, aio
from fanfare.v1 import fanfare_pb2_grpc as rpc
from fanfare.v1 import task_pb2, task_pb2_grpc

from .helpers import TIMEOUT, reject, serve


class Rejecter(rpc.FanfareServiceServicer, task_pb2_grpc.TaskServiceServicer):
    """Once ``proceed`` is set, sends ``responses`` and rejects the call. The reason counts the calls."""

    def __init__(self) -> None:
        self.proceed = threading.Event()
        self.responses: list[Any] = []
        self._calls = 0

    def Work(self, requests: Any, context: Any) -> Iterator[Any]:
        self._calls += 1
        context.send_initial_metadata(())
        self.proceed.wait(TIMEOUT)
        yield from self.responses
        reject(context, grpc.StatusCode.PERMISSION_DENIED, f"CALL_{self._calls}")

    PublishPipeline = Work


class LateWriteTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.server = Rejecter()
        target = serve(
            self, self.server, register=lambda s: task_pb2_grpc.add_TaskServiceServicer_to_server(self.server, s)
        )
        self.client = aio.Client(target)
        self.addAsyncCleanup(self.client.close)
        write_requests = aio._write_requests

        async def write_late(call: Any, next_request: Any) -> None:
            await call.initial_metadata()
            if not self.server.proceed.is_set():
                self.server.proceed.set()
                # Stall the loop before and after the write, so that it finds both results at once.
                time.sleep(0.04)  # noqa: ASYNC251
                asyncio.get_running_loop().call_soon(time.sleep, 0.04)
                await write_requests(call, next_request)

        patcher = mock.patch.object(aio, "_write_requests", write_late)
        patcher.start()
        self.addCleanup(patcher.stop)

    async def assert_first_status(self, result: Any) -> None:
        with self.assertRaises(FanfareError) as raised:
            await asyncio.wait_for(result, TIMEOUT)
        self.assertEqual(raised.exception.reason, "CALL_1")

    async def test_worker_write_fails_after_status(self) -> None:
        await self.assert_first_status(self.client.work("c", "g", mock.AsyncMock()).wait())

    async def test_worker_write_fails_before_status(self) -> None:
        self.server.responses = [task_pb2.WorkResponse()] * 5  # the status waits behind unread responses
        await self.assert_first_status(self.client.work("c", "g", mock.AsyncMock()).wait())

    async def test_publisher_write_fails_after_status(self) -> None:
        await self.assert_first_status(await self.client.publisher().publish(FrameInput("c", "", b"")))
