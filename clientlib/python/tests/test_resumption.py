"""Tests the subscription state machine."""

from __future__ import annotations

import unittest
from collections.abc import Iterator
from typing import Any, Optional

import grpc

from fanfare import (
    CaughtUp,
    Client,
    Closed,
    FanfareError,
    Frame,
    Gap,
    GapReason,
    Interrupted,
    Position,
    Start,
    Subscribed,
)
from fanfare._resumption import BACKOFF_RESET_SECONDS, MAX_SEQUENCE_ERRORS, BufferedEvent, Resumption, SequenceError
from fanfare._retry import Backoff
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from .helpers import serve
from .test_client import next_event, next_payloads

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


def position(sequence: int, epoch: int = 7) -> pb.Position:
    return pb.Position(epoch=epoch, sequence=sequence)


def frames(*sequences: int) -> pb.SubscribeResponse:
    return pb.SubscribeResponse(frames=[pb.Frame(position=position(n), payload=b"%d" % n) for n in sequences])


def subscribed(after: int, resumed: bool = False, head: int = 9) -> pb.SubscribeResponse:
    return pb.SubscribeResponse(
        subscribed=pb.Subscribed(head=position(head), oldest=1, resume_after=position(after), resumed=resumed)
    )


def disconnect_error(message: str = "connection lost") -> FanfareError:
    return FanfareError(UNAVAILABLE, message)


def payloads(received: list[BufferedEvent]) -> list[bytes]:
    return [item.event.payload for item in received if isinstance(item.event, Frame)]


class ResumptionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 0.0

    def new_resumption(self, start: Start = Start.oldest()) -> Resumption:
        # Always use the maximum jitter, so that retry delays are predictable.
        backoff = Backoff(0.1, 5.0, uniform=lambda low, high: high)
        return Resumption("c", "s", start, backoff, clock=lambda: self.now)

    def subscribed_resumption(self, start: Start = Start.oldest(), after: int = 0) -> Resumption:
        resumption = self.new_resumption(start)
        resumption.next_request()
        resumption.handle(subscribed(after))
        return resumption

    def test_created_is_truncated_to_microseconds(self) -> None:
        response = frames(1)
        response.frames[0].created.FromJsonString("2026-03-04T05:06:07.999999999Z")
        frame = self.subscribed_resumption().handle(response)[0].event
        assert isinstance(frame, Frame)
        self.assertEqual(frame.created.isoformat(), "2026-03-04T05:06:07.999999+00:00")

    def test_first_request_uses_given_start(self) -> None:
        for start, kind in (
            (Start.oldest(), "oldest"),
            (Start.live(), "live"),
            (Start.last(3), "last"),
            (Start.after("7-5"), "after"),
        ):
            request = self.new_resumption(start).next_request()
            self.assertEqual((request.channel, request.scope, request.WhichOneof("start")), ("c", "s", kind))
        self.assertEqual(request.after, position(5))

    def test_resumes_after_the_last_frame(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1, 2))
        resumption.handle(frames(3))
        self.assertIsInstance(resumption.handle_end(disconnect_error()), Interrupted)
        self.assertEqual(resumption.next_request().after, position(3))

    def test_resumes_from_start_position_if_no_frame_arrived(self) -> None:
        # Reconnecting with Start.live() would miss the frames published in between.
        resumption = self.subscribed_resumption(Start.live(), after=9)
        resumption.handle_end(disconnect_error())
        self.assertEqual(resumption.next_request().after, position(9))

    def test_rejects_position_beyond_last_received_frame(self) -> None:
        for notice in (
            pb.SubscribeResponse(heartbeat=pb.Heartbeat(position=position(4))),
            pb.SubscribeResponse(caught_up=pb.CaughtUp(position=position(4))),
            pb.SubscribeResponse(closed=pb.Closed(last=position(4))),
        ):
            resumption = self.subscribed_resumption()
            resumption.handle(frames(1, 2))
            with self.assertRaises(SequenceError):
                resumption.handle(notice)
            self.assertEqual(resumption.next_request().after, position(2))

    def test_rejects_sequence_restart_without_gap(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1, 2))
        with self.assertRaises(SequenceError):
            resumption.handle(pb.SubscribeResponse(frames=[pb.Frame(position=position(1, epoch=9))]))
        self.assertEqual(resumption.position, Position(7, 2))

    def test_rejects_frame_before_subscribed(self) -> None:
        resumption = self.new_resumption()
        resumption.next_request()
        with self.assertRaises(SequenceError):
            resumption.handle(frames(1))

    def test_rejects_frame_before_expected_gap(self) -> None:
        resumption = self.new_resumption(Start.after("7-2"))
        resumption.next_request()
        resumption.handle(subscribed(2))
        with self.assertRaises(SequenceError):
            resumption.handle(frames(3))

    def test_follows_resume_token(self) -> None:
        resumption = self.new_resumption()
        for response, want in (
            (pb.SubscribeResponse(subscribed=pb.Subscribed(closed=True), resume_token="3-0"), "3-0"),
            (pb.SubscribeResponse(gap=pb.Gap(reason=pb.GAP_REASON_EPOCH_CHANGED), resume_token="4-0"), "4-0"),
            (pb.SubscribeResponse(caught_up=pb.CaughtUp(), resume_token="8-1"), "4-0"),  # past an unseen frame
            (pb.SubscribeResponse(heartbeat=pb.Heartbeat(), resume_token="0-0"), "0-0"),  # the stream was removed
            (pb.SubscribeResponse(closed=pb.Closed(last=position(0)), resume_token="5-0"), "7-0"),
        ):
            (received,) = resumption.handle(response)
            self.assertEqual(str(received.position), want)

    def test_accepts_epoch_change_with_contiguous_sequence(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1))
        new_epoch_response = pb.SubscribeResponse(frames=[pb.Frame(position=position(2, epoch=8), payload=b"2")])
        self.assertEqual(payloads(resumption.handle(new_epoch_response)), [b"2"])
        self.assertEqual(resumption.position, Position(8, 2))

    def test_drops_duplicates(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1, 2, 3))
        self.assertEqual(payloads(resumption.handle(frames(2, 3, 4))), [b"4"])

    def test_requests_missing_frame_after_sequence_error(self) -> None:
        resumption = self.subscribed_resumption()
        with self.assertRaises(SequenceError) as raised:
            resumption.handle(frames(1, 2, 4))
        self.assertEqual(payloads(raised.exception.received), [b"1", b"2"])
        resumption.handle_end(raised.exception)
        self.assertEqual(resumption.next_request().after, position(2))

    def test_fails_after_consecutive_sequence_errors(self) -> None:
        resumption = self.subscribed_resumption()
        for attempt in range(1, MAX_SEQUENCE_ERRORS + 1):
            with self.assertRaises(SequenceError) as raised:
                resumption.handle(frames(2))
            if attempt < MAX_SEQUENCE_ERRORS:
                self.assertIsNotNone(resumption.handle_end(raised.exception))
                resumption.next_request()
                resumption.handle(subscribed(0, resumed=True))
        with self.assertRaises(SequenceError):
            resumption.handle_end(raised.exception)

    def test_continues_after_gap(self) -> None:
        resumption = self.subscribed_resumption(Start.after("7-1"))
        gap = pb.Gap(
            reason=pb.GAP_REASON_TRIMMED, requested=position(1), oldest=5, head=position(9), resume_after=position(4)
        )
        (received,) = resumption.handle(pb.SubscribeResponse(gap=gap))
        self.assertEqual(received.event, Gap(GapReason.TRIMMED, Position(7, 1), 5, Position(7, 9), Position(7, 4)))
        self.assertEqual(payloads(resumption.handle(frames(5))), [b"5"])

    def test_keeps_position_until_gap_arrives(self) -> None:
        # If Subscribed advanced the position, a disconnect between Subscribed and Gap
        # would lose the Gap.
        resumption = self.new_resumption(Start.after("7-1"))
        resumption.next_request()
        resumption.handle(subscribed(4, resumed=False))
        resumption.handle_end(disconnect_error())
        self.assertEqual(resumption.next_request().after, position(1))

    def test_reports_unknown_gap_reason(self) -> None:
        (received,) = self.subscribed_resumption().handle(pb.SubscribeResponse(gap=pb.Gap(reason=99)))  # type: ignore[arg-type]
        assert isinstance(received.event, Gap)
        self.assertEqual(received.event.reason, GapReason.UNSPECIFIED)

    def test_ignores_unknown_response(self) -> None:
        self.assertEqual(self.subscribed_resumption().handle(pb.SubscribeResponse()), [])

    def test_reports_ephemeral_gap_after_reconnect(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1))
        ephemeral = pb.SubscribeResponse(frames=[pb.Frame(payload=b"e", ephemeral=True)])
        (received,) = resumption.handle(ephemeral)
        self.assertEqual(received.position, Position(7, 1))
        resumption.handle_end(disconnect_error())
        resumption.next_request()
        resumption.handle_end(disconnect_error())  # fails before Subscribed
        resumption.next_request()
        first, second = resumption.handle(subscribed(1, resumed=True))
        self.assertIsInstance(first.event, Subscribed)
        self.assertEqual(
            second.event,
            Gap(GapReason.EPHEMERAL_MAYBE_MISSED, Position(7, 1), 1, Position(7, 9), Position(7, 1)),
        )
        self.assertEqual(len(resumption.handle(pb.SubscribeResponse(caught_up=pb.CaughtUp(position=position(1))))), 1)

    def test_no_ephemeral_gap_on_durable_only_stream(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle_end(disconnect_error())
        resumption.next_request()
        (first,) = resumption.handle(subscribed(0, resumed=True))
        self.assertIsInstance(first.event, Subscribed)

    def test_ends_with_a_closed_stream(self) -> None:
        resumption = self.subscribed_resumption()
        (received,) = resumption.handle(pb.SubscribeResponse(closed=pb.Closed(last=position(0))))
        self.assertEqual(received.event, Closed(Position(7, 0)))
        self.assertIsNone(resumption.handle_end(None))

    def test_retries_after_unexpected_ok_status(self) -> None:
        self.assertIsNotNone(self.subscribed_resumption().handle_end(None))

    def test_raises_only_permanent_errors(self) -> None:
        for code in ("INVALID_ARGUMENT", "NOT_FOUND", "PERMISSION_DENIED", "UNAUTHENTICATED"):
            with self.assertRaises(FanfareError, msg=code):
                self.subscribed_resumption().handle_end(FanfareError(grpc.StatusCode[code], "", reason=code))
        with self.assertRaises(FanfareError, msg="with a reason, it is not a proxy's 404"):
            self.subscribed_resumption().handle_end(FanfareError(grpc.StatusCode.UNIMPLEMENTED, "", reason="ANY"))
        exhausted = grpc.StatusCode.RESOURCE_EXHAUSTED
        with self.assertRaises(FanfareError):
            self.subscribed_resumption().handle_end(FanfareError(exhausted, "", reason="LIMIT_REACHED"))
        for error in (
            FanfareError(exhausted, "", reason="LIMIT_REACHED", retry_in=1.0),
            FanfareError(exhausted, "", reason="SLOW_SUBSCRIBER", retry_in=1.0),
            FanfareError(grpc.StatusCode.INTERNAL, "", reason="INTERNAL"),
        ):
            self.assertIsNotNone(self.subscribed_resumption().handle_end(error))

    def delay_after_error(self, resumption: Resumption, error: FanfareError, duration: float = 0.0) -> Optional[float]:
        resumption.next_request()
        self.now += duration
        interrupted = resumption.handle_end(error)
        return None if interrupted is None else interrupted.retry_in

    def test_backoff_doubles_up_to_maximum(self) -> None:
        resumption = self.subscribed_resumption()
        with self.assertLogs("fanfare", "WARNING"):
            delays = [self.delay_after_error(resumption, disconnect_error()) for _ in range(8)]
        self.assertEqual(delays, [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0])

    def test_adds_jitter_to_suggested_retry_delay(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(
            pb.SubscribeResponse(reconnect=pb.Reconnect(resume_after=position(0), retry_in={"seconds": 2}))
        )
        interrupted = resumption.handle_end(FanfareError(UNAVAILABLE, "", reason="DRAINING", retry_in=9.0))
        assert interrupted is not None
        self.assertAlmostEqual(interrupted.retry_in, 2.1)  # 2 s from the Reconnect notice plus 0.1 s of jitter
        with self.assertLogs("fanfare", "WARNING"):
            self.assertEqual(self.delay_after_error(resumption, FanfareError(UNAVAILABLE, "", retry_in=3.0)), 3.2)

    def test_healthy_call_resets_backoff(self) -> None:
        resumption = self.subscribed_resumption()
        with self.assertLogs("fanfare", "WARNING"):
            for _ in range(5):
                self.delay_after_error(resumption, disconnect_error())
        resumption.next_request()
        resumption.handle(subscribed(0, resumed=True))
        resumption.handle(frames(1))
        interrupted = resumption.handle_end(disconnect_error())
        assert interrupted is not None
        self.assertEqual(interrupted.retry_in, 0.1)
        resumption.next_request()
        resumption.handle(subscribed(1, resumed=True))
        self.now += BACKOFF_RESET_SECONDS
        interrupted = resumption.handle_end(disconnect_error())
        assert interrupted is not None
        self.assertEqual(interrupted.retry_in, 0.1)

    def test_reports_failure_before_subscribed(self) -> None:
        resumption = self.new_resumption()
        resumption.next_request()
        failure = disconnect_error("connection refused")
        with self.assertLogs("fanfare", "WARNING") as logs:
            interrupted = resumption.handle_end(failure)
        self.assertEqual(interrupted, Interrupted(failure, 0.1))
        self.assertIn("connection refused", logs.output[0])

    def test_logs_repeated_failures_less_and_less_often(self) -> None:
        resumption = self.new_resumption()
        with self.assertLogs("fanfare", "WARNING") as logs:
            for _ in range(100):
                self.delay_after_error(resumption, disconnect_error())
        self.assertEqual(len(logs.output), 7)  # failures 1, 2, 4, 8, 16, 32 and 64
        resumption.next_request()
        resumption.handle(subscribed(0))
        resumption.handle_end(disconnect_error())
        with self.assertLogs("fanfare", "WARNING") as logs:
            self.delay_after_error(resumption, disconnect_error())
        self.assertIn("(attempt 1)", logs.output[0])

    def test_yields_caught_up(self) -> None:
        resumption = self.subscribed_resumption()
        resumption.handle(frames(1, 2, 3))
        (received,) = resumption.handle(pb.SubscribeResponse(caught_up=pb.CaughtUp(position=position(3))))
        self.assertEqual(received, BufferedEvent(CaughtUp(Position(7, 3)), Position(7, 3)))


class SkippingService(rpc.FanfareServiceServicer):
    """Omits frame 3 from the first ``faulty_calls`` calls."""

    def __init__(self, faulty_calls: int) -> None:
        self.faulty_calls = faulty_calls
        self.requests: list[pb.SubscribeRequest] = []

    def Subscribe(self, request: pb.SubscribeRequest, context: Any) -> Iterator[pb.SubscribeResponse]:
        self.requests.append(request)
        after = request.after.sequence
        yield subscribed(after, resumed=request.HasField("after"))
        sequences = [n for n in range(after + 1, 6) if n != 3 or len(self.requests) > self.faulty_calls]
        yield frames(*sequences)
        yield pb.SubscribeResponse(closed=pb.Closed(last=position(5)))


class SkippedFrameTest(unittest.TestCase):
    def connect(self, servicer: SkippingService) -> Client:
        client = Client(serve(self, servicer), backoff=(0.01, 0.01))
        self.addCleanup(client.close)
        return client

    def test_recovers_by_resubscribing(self) -> None:
        servicer = SkippingService(faulty_calls=1)
        subscription = self.connect(servicer).subscribe("c", "s")
        self.assertEqual(next_payloads(subscription, 2), [b"1", b"2"])
        self.assertEqual(next_event(subscription, Interrupted).error.code, grpc.StatusCode.DATA_LOSS)
        self.assertEqual(next_payloads(subscription, 3), [b"3", b"4", b"5"])
        self.assertEqual(servicer.requests[1].after, position(2))

    def test_fails_if_server_keeps_skipping_a_frame(self) -> None:
        servicer = SkippingService(faulty_calls=100)
        subscription = self.connect(servicer).subscribe("c", "s")
        self.assertEqual(next_payloads(subscription, 2), [b"1", b"2"])
        with self.assertRaises(FanfareError) as raised:
            next_payloads(subscription, 1)
        self.assertEqual(raised.exception.code, grpc.StatusCode.DATA_LOSS)
        self.assertEqual(len(servicer.requests), MAX_SEQUENCE_ERRORS)
