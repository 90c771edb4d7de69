"""Tests of replica choice and idempotency key expiry, against fake servers."""

from __future__ import annotations

import asyncio
import time
import unittest
from functools import partial
from typing import Any
from unittest import mock

import grpc

from fanfare import Client, FanfareError, OutcomeUnknown, StreamNotFound, aio
from fanfare._requests import _without_sender
from fanfare.errors import from_rpc_error, never_sent
from fanfare.frames import frame_from_proto
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc
from fanfare.v1 import task_pb2, task_pb2_grpc

from .helpers import reject, serve


class Replica(rpc.FanfareServiceServicer):
    """Records publishes, and rejects one call for each error reason in ``reasons``.

    An empty reason leaves the client unable to tell whether the call took effect.
    """

    def __init__(self, test: unittest.TestCase, *reasons: str) -> None:
        self.frames: list[pb.FrameInput] = []
        self.reasons = list(reasons)
        self.target = serve(test, self)

    def Publish(self, request: pb.PublishRequest, context: Any) -> pb.PublishResponse:
        self.frames.append(request.frame)
        if self.reasons:
            reject(context, grpc.StatusCode.UNAVAILABLE, self.reasons.pop())
        return pb.PublishResponse()

    def GetStream(self, request: pb.GetStreamRequest, context: Any) -> Any:
        if self.reasons:
            reject(context, grpc.StatusCode.UNAVAILABLE, self.reasons.pop())
        reject(context, grpc.StatusCode.NOT_FOUND, "STREAM_NOT_FOUND")


def publish_sync(targets: list[str], key: Any = None, **options: Any) -> None:
    with Client(targets, **options) as client:
        client.publish("c", "", b"", idempotency_key=key)


def publish_async(targets: list[str], key: Any = None, **options: Any) -> None:
    async def run() -> None:
        async with aio.Client(targets, **options) as client:
            await client.publish("c", "", b"", idempotency_key=key)

    asyncio.run(run())


class PublishTest(unittest.TestCase):
    def start_sorted_replicas(self) -> list[Replica]:
        return sorted((Replica(self), Replica(self)), key=lambda replica: replica.target)

    def test_clients_prefer_the_same_replica(self) -> None:
        for publish in (publish_sync, publish_async):
            first, second = self.start_sorted_replicas()
            with mock.patch("random.randrange", return_value=1):
                publish([first.target, second.target])
                publish([second.target, first.target])
                publish([first.target, second.target], publish_affinity=False)
            self.assertEqual((len(first.frames), len(second.frames)), (2, 1))

    def test_retried_read_does_not_raise_outcome_unknown(self) -> None:
        with Client(Replica(self, "").target) as client:
            self.assertRaises(StreamNotFound, client.get_stream, "c")

    def test_recognizes_a_dns_failure_as_unsent(self) -> None:
        # The two consecutive dots make the lookup fail without a DNS server.
        with grpc.insecure_channel("host..invalid:1") as channel, self.assertRaises(grpc.RpcError) as raised:
            rpc.FanfareServiceStub(channel).Publish(pb.PublishRequest())
        self.assertTrue(never_sent(from_rpc_error(raised.exception)), raised.exception)

    def test_returns_to_preferred_replica_after_cooldown(self) -> None:
        first, second = self.start_sorted_replicas()
        first.reasons.append("DRAINING")
        with Client([first.target, second.target]) as client, mock.patch("fanfare._targets.time") as clock:
            # The client avoids a failed replica for 30 seconds.
            for now, expected_attempts in ((0, (1, 1)), (29, (1, 2)), (30, (2, 2))):
                clock.monotonic.return_value = now
                client.publish("c", "", b"")
                self.assertEqual((len(first.frames), len(second.frames)), expected_attempts)

    def test_retry_after_system_suspend_requires_explicit_key(self) -> None:
        for publish in (publish_sync, publish_async):
            for reason, expected in (("", OutcomeUnknown), ("DRAINING", FanfareError)):
                replica = Replica(self, reason, reason)
                with mock.patch("fanfare._retry.time") as clock:
                    # Each attempt advances the wall clock by 10 minutes, which is how long
                    # the client may keep retrying with a key that it generated.
                    clock.time = lambda: time.time() + 600 * len(replica.frames)
                    with self.assertRaises(FanfareError) as raised:
                        publish([replica.target])
                    publish([replica.target], "k")
                self.assertIs(type(raised.exception), expected)
                self.assertEqual([frame.generated_key for frame in replica.frames], [True, False, False])

    def test_enqueue_after_system_suspend_requires_explicit_key(self) -> None:
        generated: list[bool] = []

        class Tasks(task_pb2_grpc.TaskServiceServicer):
            def Enqueue(self, request: task_pb2.EnqueueRequest, context: Any) -> task_pb2.EnqueueResponse:
                generated.append(request.generated_key)
                if len(generated) < 3:
                    reject(context, grpc.StatusCode.UNAVAILABLE, "")
                return task_pb2.EnqueueResponse()

        register = partial(task_pb2_grpc.add_TaskServiceServicer_to_server, Tasks())
        target = serve(self, rpc.FanfareServiceServicer(), register=register)
        with Client(target) as client, mock.patch("fanfare._retry.time") as clock:
            clock.time = lambda: time.time() + 600 * len(generated)
            self.assertRaises(OutcomeUnknown, client.enqueue, "c", "g", b"")
            client.enqueue("c", "g", b"", idempotency_key="k")
        self.assertEqual(generated, [True, False, False])


class SenderTest(unittest.TestCase):
    def test_received_headers_can_be_passed_on(self) -> None:
        frame = frame_from_proto(pb.Frame(headers={"a": "1", "fanfare.sender": "ann"}))
        self.assertEqual(frame.sender, "ann")
        self.assertEqual(frame_from_proto(pb.Frame()).sender, "")
        self.assertEqual(_without_sender(frame.headers), {"a": "1"})
