"""Unit tests for retries, request validation, errors and positions."""

from __future__ import annotations

import re
import unittest
from typing import Any

import grpc

from fanfare import Client, FanfareError, FrameInput, InvalidField, OutcomeUnknown, Position, Start
from fanfare._details import Details, _parse, parse_details
from fanfare._requests import batch_request, close_request, publish_request
from fanfare._retry import Backoff, RetryState
from fanfare.errors import from_rpc_error

CODES = grpc.StatusCode
DISCONNECTED = FanfareError(CODES.UNAVAILABLE, "Socket closed")
NEVER_SENT = FanfareError(CODES.UNAVAILABLE, "failed to connect to all addresses; last error: refused")
DNS_FAILURE = FanfareError(CODES.UNAVAILABLE, "DNS resolution failed for nowhere: C-ares status is not ARES_SUCCESS")
STORE_DOWN = FanfareError(CODES.UNAVAILABLE, "", reason="STORE_UNAVAILABLE", retry_in=1.0)
QUEUE_FULL = FanfareError(CODES.RESOURCE_EXHAUSTED, "", reason="PUBLISH_QUEUE_FULL", retry_in=0.2)
OUTCOME_UNKNOWN = OutcomeUnknown(CODES.UNKNOWN, "", reason="OUTCOME_UNKNOWN")
TIMED_OUT = FanfareError(CODES.DEADLINE_EXCEEDED, "Deadline Exceeded")
EXPECTATION_FAILED = FanfareError(CODES.ABORTED, "", reason="EXPECTATION_FAILED")
PERMISSION_DENIED = FanfareError(CODES.PERMISSION_DENIED, "", reason="PERMISSION_DENIED")
SERVER_ERROR = FanfareError(CODES.INTERNAL, "", reason="INTERNAL")


class RetryStateTest(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 100.0

    def new_retry_state(self, idempotent: bool) -> RetryState:
        backoff = Backoff(0.1, 5.0, uniform=lambda low, high: high)
        return RetryState(idempotent, timeout=30.0, attempt_timeout=10.0, backoff=backoff, clock=lambda: self.now)

    def test_retries_idempotent_call_on_transient_errors(self) -> None:
        for error in (DISCONNECTED, NEVER_SENT, STORE_DOWN, QUEUE_FULL, OUTCOME_UNKNOWN, TIMED_OUT, SERVER_ERROR):
            self.assertAlmostEqual(
                self.new_retry_state(idempotent=True).record_failure(error), 0.1 + (error.retry_in or 0.0)
            )

    def test_retries_non_idempotent_call_only_if_not_executed(self) -> None:
        for error in (NEVER_SENT, DNS_FAILURE, STORE_DOWN, QUEUE_FULL):
            self.new_retry_state(idempotent=False).record_failure(error)
        # These errors can occur after the server has committed, so a retry could publish twice.
        for error in (DISCONNECTED, OUTCOME_UNKNOWN, TIMED_OUT, SERVER_ERROR):
            with self.assertRaises(OutcomeUnknown):
                self.new_retry_state(idempotent=False).record_failure(error)

    def test_does_not_retry_rejections(self) -> None:
        for error in (EXPECTATION_FAILED, PERMISSION_DENIED):
            for idempotent in (True, False):
                with self.assertRaises(FanfareError) as raised:
                    self.new_retry_state(idempotent).record_failure(error)
                self.assertIs(raised.exception, error)

    def test_raises_last_error_at_deadline(self) -> None:
        retries = self.new_retry_state(idempotent=True)
        retries.record_failure(STORE_DOWN)
        self.now += 29.5
        with self.assertRaises(FanfareError) as raised:
            retries.record_failure(STORE_DOWN)
        self.assertIs(raised.exception, STORE_DOWN)

    def test_outcome_stays_unknown_after_ambiguous_attempt(self) -> None:
        retries = self.new_retry_state(idempotent=True)
        retries.record_failure(DISCONNECTED)
        self.now += 30.0
        with self.assertRaises(OutcomeUnknown):
            retries.record_failure(NEVER_SENT)

    def test_outcome_stays_unknown_unless_retry_proves_nothing_was_stored(self) -> None:
        # Authorization runs before the idempotency key lookup, so PERMISSION_DENIED does
        # not prove that an earlier attempt failed.
        for error, expected in ((EXPECTATION_FAILED, EXPECTATION_FAILED), (PERMISSION_DENIED, None)):
            retries = self.new_retry_state(idempotent=True)
            retries.record_failure(DISCONNECTED)
            with self.assertRaises(FanfareError) as raised:
                retries.record_failure(error)
            if expected is None:
                self.assertIsInstance(raised.exception, OutcomeUnknown)
            else:
                self.assertIs(raised.exception, expected)

    def test_attempt_timeout_is_capped_by_deadline(self) -> None:
        retries = self.new_retry_state(idempotent=True)
        self.assertEqual(retries.timeout(), 10.0)
        self.now += 24.0
        self.assertEqual(retries.timeout(), 6.0)
        self.now += 24.0
        self.assertEqual(retries.timeout(), 0.0)

    def test_call_with_generated_key_is_retried_for_ten_minutes(self) -> None:
        for first_error, expect_unknown_outcome in ((NEVER_SENT, False), (DISCONNECTED, True)):
            self.now = 0.0
            retries = RetryState(True, 3600.0, 3600.0, Backoff(), clock=lambda: self.now, generated_key=True)
            retries.record_failure(first_error)
            with self.assertRaises(FanfareError) as raised:
                while True:
                    self.assertLess(self.now + retries.timeout(), 600.001)
                    self.now += retries.record_failure(STORE_DOWN)
            self.assertGreater(self.now, 590)
            self.assertEqual(isinstance(raised.exception, OutcomeUnknown), expect_unknown_outcome)

    def test_non_idempotent_call_gets_full_timeout(self) -> None:
        self.assertEqual(self.new_retry_state(idempotent=False).timeout(), 30.0)


class RequestsTest(unittest.TestCase):
    def test_generates_unique_idempotency_keys(self) -> None:
        first, idempotent = publish_request(FrameInput("c", "", b""))
        second, _ = publish_request(FrameInput("c", "", b""))
        self.assertTrue(idempotent)
        self.assertNotEqual(first.frame.idempotency_key, second.frame.idempotency_key)

    def test_keeps_explicit_key(self) -> None:
        request, idempotent = publish_request(FrameInput("c", "", b"", idempotency_key="k"))
        self.assertEqual((request.frame.idempotency_key, idempotent), ("k", True))
        request, idempotent = publish_request(FrameInput("c", "", b"", idempotency_key=""))
        self.assertEqual((request.frame.idempotency_key, idempotent), ("", False))

    def test_type_errors_name_the_field(self) -> None:
        # Protobuf would treat None as an empty string, so the frame would go to the wrong
        # stream.
        invalid: Any = None
        for frame, field in (
            (FrameInput(invalid, "", b""), "frame.channel"),
            (FrameInput("c", invalid, b""), "frame.scope"),
            (FrameInput("c", "s", 7), "frame.payload"),  # type: ignore[arg-type]
            (FrameInput("c", "", b"", headers={"a": invalid}), "frame.headers['a']"),
            (FrameInput("c", "", b"", headers=[("a", "b")]), "frame.headers"),  # type: ignore[arg-type]
            (FrameInput("c", "", b"", idempotency_key=7), "frame.idempotency_key"),  # type: ignore[arg-type]
            (FrameInput("c", "", b"", expected_sequence="7"), "frame.expected_sequence"),  # type: ignore[arg-type]
        ):
            with self.assertRaisesRegex(TypeError, "^" + re.escape(field) + " must be"):
                publish_request(frame)
        with self.assertRaisesRegex(TypeError, "^scope must be a str"):
            close_request("c", invalid, None)

    def test_value_errors_name_the_field(self) -> None:
        for frame, field in (
            (FrameInput("c\ud800", "", b""), "frames[1].channel"),
            (FrameInput("c", "", b"", headers={"a": "\udfff"}), "frames[1].headers['a']"),
            (FrameInput("c", "", b"", expected_sequence=-1), "frames[1].expected_sequence"),
            (FrameInput("c", "", b"", expected_epoch=1 << 63), "frames[1].expected_epoch"),
        ):
            with self.assertRaises(InvalidField) as raised:
                batch_request([FrameInput("c", "", b""), frame])
            self.assertEqual(raised.exception.field, field)

    def test_accepts_bytes_like_payloads(self) -> None:
        for payload in (b"ab", bytearray(b"ab"), memoryview(b"xaby")[1:3]):
            self.assertEqual(publish_request(FrameInput("c", "", payload=payload))[0].frame.payload, b"ab")

    def test_ephemeral_frame_is_not_idempotent(self) -> None:
        request, idempotent = publish_request(FrameInput("c", "", b"", ephemeral=True))
        self.assertEqual((request.frame.idempotency_key, idempotent), ("", False))

    def test_batch_is_idempotent_if_durable_frames_have_keys(self) -> None:
        durable, ephemeral = FrameInput("c", "", b""), FrameInput("c", "", b"", ephemeral=True)
        keyless = FrameInput("c", "", b"", idempotency_key="")
        for frames, expected in (
            ([durable, ephemeral], True),
            ([ephemeral], False),
            ([durable, keyless], False),
        ):
            self.assertEqual(batch_request(frames)[1], expected)

    def test_close_is_idempotent_with_expected_epoch(self) -> None:
        self.assertFalse(close_request("c", "s", None)[1])
        self.assertTrue(close_request("c", "s", 7)[1])

    def test_distinguishes_expected_sequence_zero_from_none(self) -> None:
        self.assertFalse(publish_request(FrameInput("c", "", b""))[0].frame.HasField("expected_sequence"))
        self.assertTrue(
            publish_request(FrameInput("c", "", b"", expected_sequence=0))[0].frame.HasField("expected_sequence")
        )


def empty_message(name: str) -> Any:
    """Returns an empty google.rpc message of the named type."""
    return _parse(name, b"")


class DetailsTest(unittest.TestCase):
    def encode_and_parse(self, *messages: tuple[str, bytes]) -> Details:
        status = empty_message("Status")
        for name, data in messages:
            status.details.add(type_url="type.googleapis.com/google.rpc." + name, value=data)
        return parse_details([("other", "x"), ("grpc-status-details-bin", status.SerializeToString())])

    def encoded_error_info(self, domain: str = "fanfare.dev") -> bytes:
        info = empty_message("ErrorInfo")
        info.reason, info.domain = "EXPECTATION_FAILED", domain
        info.metadata.add(key="head", value="7-5")
        return bytes(info.SerializeToString())

    def test_parses_known_details(self) -> None:
        request = empty_message("BadRequest")
        request.violations.add(field="frame.channel")
        retry = empty_message("RetryInfo")
        retry.delay.seconds, retry.delay.nanos = 1, 500_000_000
        self.assertEqual(
            self.encode_and_parse(
                ("ErrorInfo", self.encoded_error_info()),
                ("RetryInfo", retry.SerializeToString()),
                ("BadRequest", request.SerializeToString()),
            ),
            Details("EXPECTATION_FAILED", "frame.channel", "7-5", 1.5),
        )

    def test_ignores_unknown_and_malformed_details(self) -> None:
        self.assertEqual(self.encode_and_parse(("ErrorInfo", self.encoded_error_info("other.example"))), Details())
        self.assertEqual(self.encode_and_parse(("DebugInfo", b"\x0a\x01x")), Details())
        self.assertEqual(parse_details([("grpc-status-details-bin", b"\xff\xff")]), Details())


class FakeRpcError(grpc.RpcError):  # type: ignore[misc]
    """Mimics the grpc error for a connection closed by the peer."""

    def __init__(self, status: bytes = b"", message: str = "Socket closed") -> None:
        self.status = status
        self.message = message

    def code(self) -> grpc.StatusCode:
        return CODES.UNAVAILABLE

    def details(self) -> str:
        return self.message

    def debug_error_string(self) -> str:
        return "UNKNOWN:too_many_pings"

    def trailing_metadata(self) -> tuple[tuple[str, bytes], ...]:
        return (("grpc-status-details-bin", self.status),) if self.status else ()


class ErrorTest(unittest.TestCase):
    def test_includes_disconnect_cause(self) -> None:
        self.assertEqual(str(from_rpc_error(FakeRpcError())), "UNAVAILABLE: Socket closed [UNKNOWN:too_many_pings]")

    def test_omits_debug_string_for_connect_failure(self) -> None:
        message = "failed to connect to all addresses; last error: refused"
        self.assertEqual(str(from_rpc_error(FakeRpcError(message=message))), f"UNAVAILABLE: {message}")

    def test_keeps_server_message_unchanged(self) -> None:
        info = empty_message("ErrorInfo")
        info.reason, info.domain = "DRAINING", "fanfare.dev"
        status = empty_message("Status")
        status.details.add(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString())
        self.assertEqual(
            str(from_rpc_error(FakeRpcError(status.SerializeToString()))), "UNAVAILABLE (DRAINING): Socket closed"
        )


class PositionTest(unittest.TestCase):
    def test_round_trip(self) -> None:
        for text in ("0-0", "7-5", f"{2**63 - 1}-{2**63 - 1}"):
            self.assertEqual(str(Position.parse(text)), text)

    def test_rejects_malformed_text(self) -> None:
        for text in ("", "7", "7-", "-5", "07-5", "7-05", "7-5 ", "+7-5", "7-٥", f"{2**63}-1", "7-5-3"):
            with self.assertRaises(ValueError, msg=text):
                Position.parse(text)


class ArgumentsTest(unittest.TestCase):
    def test_rejects_invalid_start(self) -> None:
        invalid: Any = None
        with self.assertRaisesRegex(TypeError, "not NoneType"):
            Start.after(invalid)
        for frames in (-1, 1 << 64):
            with self.assertRaises(ValueError):
                Start.last(frames)
        with Client("127.0.0.1:1") as client:
            for start in ("7-5", Position(7, 5), invalid):
                with self.assertRaisesRegex(TypeError, "start must be a Start"):
                    client.subscribe("c", "s", start)  # type: ignore[arg-type]
            with self.assertRaisesRegex(TypeError, "scope must be a str"):
                client.subscribe("c", invalid)

    def test_rejects_non_positive_timeouts(self) -> None:
        for seconds in (0.0, -1.0, float("nan")):
            for name in ("timeout", "attempt_timeout", "idle_timeout"):
                options: Any = {name: seconds}
                with self.assertRaisesRegex(ValueError, f"^{name} must be positive"):
                    Client("127.0.0.1:1", **options)
            with Client("127.0.0.1:1") as client, self.assertRaisesRegex(ValueError, "^timeout must"):
                client.publish("c", "", b"", timeout=seconds)
