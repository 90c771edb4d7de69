"""Tests the threaded client against a real server."""

from __future__ import annotations

import collections
import contextlib
import threading
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import grpc

from fanfare import (
    CaughtUp,
    Client,
    Closed,
    Event,
    ExpectationFailed,
    Frame,
    FrameInput,
    Gap,
    GapError,
    GapReason,
    Interrupted,
    InvalidField,
    KeyConflict,
    OutcomeUnknown,
    Start,
    Subscribed,
    Subscription,
)

from .helpers import TIMEOUT, Proxy, Server, eventually, free_port, get_stream

E = TypeVar("E")


@contextlib.contextmanager
def fail_on_timeout(subscription: Subscription) -> Iterator[None]:
    """Closes the subscription and fails the test if the block exceeds TIMEOUT."""
    timer = threading.Timer(TIMEOUT, subscription.close)
    timer.start()
    try:
        yield
        if timer.finished.is_set():
            raise AssertionError(f"timed out after {TIMEOUT} s")
    finally:
        timer.cancel()


def next_event(subscription: Subscription, kind: type[E]) -> E:
    """Skips to the next event of the given type."""
    with fail_on_timeout(subscription):
        for event in subscription:
            if isinstance(event, kind):
                return event
    raise AssertionError(f"the subscription ended without {kind.__name__}")


def remaining_events(subscription: Subscription) -> list[Event]:
    """Returns all events until the subscription ends."""
    with fail_on_timeout(subscription):
        events = list(subscription)
    return events


def next_payloads(subscription: Subscription, count: int) -> list[bytes]:
    return [next_event(subscription, Frame).payload for _ in range(count)]


def numbered_payloads(first: int, last: int) -> list[bytes]:
    return [b"%d" % n for n in range(first, last + 1)]


class ClientTest(unittest.TestCase):
    server: Server

    @classmethod
    def setUpClass(cls) -> None:
        cls.server = Server("--backlog", "500")
        cls.addClassCleanup(cls.server.close)

    def setUp(self) -> None:
        self.scope = self.id()

    def new_client(self, *targets: str) -> Client:
        client = Client(targets or self.server.target, backoff=(0.01, 0.1))
        self.addCleanup(client.close)
        return client

    def new_proxy(self) -> Proxy:
        proxy = Proxy(self.server.port)
        self.addCleanup(proxy.close)
        return proxy

    def publish(self, *payloads: bytes) -> None:
        self.new_client().publish_batch(FrameInput("c", self.scope, payload) for payload in payloads)

    def head(self) -> int:
        return int(get_stream(self.server, "c", self.scope).head.sequence)

    def test_publish_and_subscribe(self) -> None:
        client = self.new_client()
        published = client.publish(
            "c", self.scope, b"\x00\xff", content_type="a/b", event_type="created", headers={"k": "v"}
        )
        self.assertFalse(published.duplicate)
        subscription = client.subscribe("c", self.scope)
        self.assertEqual(next_event(subscription, Subscribed).head, published.position)
        frame = next_event(subscription, Frame)
        self.assertEqual(
            (frame.position, frame.payload, frame.content_type, frame.event_type, frame.headers, frame.ephemeral),
            (published.position, b"\x00\xff", "a/b", "created", {"k": "v"}, False),
        )
        self.assertIsNotNone(frame.created.tzinfo)
        self.assertEqual(next_event(subscription, CaughtUp).position, published.position)
        self.assertEqual(subscription.position, published.position)

    def test_delivers_one_megabyte_frame(self) -> None:
        client = self.new_client()
        payload = bytes(range(256)) * 4096
        client.publish("c", self.scope, payload)
        self.assertEqual(next_event(client.subscribe("c", self.scope), Frame).payload, payload)

    def test_start_points(self) -> None:
        client = self.new_client()
        self.publish(*numbered_payloads(1, 5))
        replay = client.subscribe("c", self.scope)
        next_payloads(replay, 3)
        third_position = replay.position
        expected: dict[Start, list[bytes]] = {
            Start.oldest(): numbered_payloads(1, 5),
            Start.after(third_position): numbered_payloads(4, 5),
            Start.after(str(third_position)): numbered_payloads(4, 5),
            Start.last(1): numbered_payloads(5, 5),
            Start.live(): [],
        }
        subscriptions = [client.subscribe("c", self.scope, start) for start in expected]
        for start, subscription in zip(expected, subscriptions, strict=True):
            self.assertEqual(next_event(subscription, Subscribed).resumed, start == Start.after(third_position))
        self.publish(b"6")
        for subscription, payloads in zip(subscriptions, expected.values(), strict=True):
            self.assertEqual(next_payloads(subscription, len(payloads) + 1), [*payloads, b"6"])

    def test_duplicate_key_returns_original_position(self) -> None:
        client = self.new_client()
        first = client.publish("c", self.scope, b"1", idempotency_key="k")
        second = client.publish("c", self.scope, b"1", idempotency_key="k")
        self.assertEqual((second.position, second.duplicate), (first.position, True))
        with self.assertRaises(KeyConflict) as raised:
            client.publish("c", self.scope, b"2", idempotency_key="k")
        self.assertEqual(raised.exception.position, first.position)

    def test_raises_typed_errors(self) -> None:
        client = self.new_client()
        published = client.publish("c", self.scope, b"", expected_sequence=0)
        with self.assertRaises(ExpectationFailed) as expectation_error:
            client.publish("c", self.scope, b"", expected_sequence=0)
        self.assertEqual(expectation_error.exception.position, published.position)
        with self.assertRaises(InvalidField) as field_error:
            client.publish_batch([FrameInput("c", "", b""), FrameInput("c", "", b"", event_type="fanfare.x")])
        self.assertEqual(field_error.exception.field, "frames[1].event_type")

    def test_permanent_error_ends_subscription(self) -> None:
        subscription = self.new_client().subscribe("", self.scope)
        with self.assertRaises(InvalidField) as raised:
            next_event(subscription, Subscribed)
        self.assertEqual((raised.exception.code, raised.exception.field), (grpc.StatusCode.INVALID_ARGUMENT, "channel"))
        self.assertEqual(remaining_events(subscription), [])

    def test_ends_when_the_stream_is_closed(self) -> None:
        client = self.new_client()
        last = client.publish("c", self.scope, b"1").position
        assert last is not None
        subscription = client.subscribe("c", self.scope)
        next_event(subscription, CaughtUp)
        with self.assertRaises(ExpectationFailed):
            client.close_stream("c", self.scope, expected_epoch=1)
        self.assertEqual(client.close_stream("c", self.scope, expected_epoch=last.epoch), last)
        self.assertEqual(remaining_events(subscription), [Closed(last)])

    def test_reports_trimmed_gap(self) -> None:
        client = self.new_client()
        first = client.publish("c", self.scope, b"first").position
        assert first is not None
        self.publish(*numbered_payloads(2, 601))
        subscription = client.subscribe("c", self.scope, Start.after(first))
        gap = next_event(subscription, Gap)
        # The server keeps the newest 500 of the 601 frames, so the oldest is frame 102.
        self.assertEqual((gap.reason, gap.requested, gap.oldest), (GapReason.TRIMMED, first, 102))
        self.assertEqual(next_event(subscription, Frame).payload, b"102")

    def test_frames_fails_on_durable_gap(self) -> None:
        client = self.new_client()
        first = client.publish("c", self.scope, b"first").position
        assert first is not None
        self.publish(*numbered_payloads(2, 601))
        subscription = client.subscribe("c", self.scope, Start.after(first))
        with fail_on_timeout(subscription), self.assertRaises(GapError) as caught:
            next(subscription.frames())
        self.assertEqual((caught.exception.gap.reason, subscription.position), (GapReason.TRIMMED, first))
        self.assertEqual(remaining_events(subscription), [])

    def test_frames_skips_ephemeral_gap(self) -> None:
        proxy, publisher = self.new_proxy(), self.new_client()
        subscription = self.new_client(proxy.target).subscribe("c", self.scope)
        next_event(subscription, CaughtUp)
        frames = subscription.frames()
        with fail_on_timeout(subscription):
            publisher.publish("c", self.scope, b"typing", ephemeral=True)
            self.assertEqual(next(frames).payload, b"typing")
            proxy.cut()
            publisher.publish("c", self.scope, b"last", seal=True)
            self.assertEqual([frame.payload for frame in frames], [b"last"])

    def test_resumes_without_loss_or_duplicates(self) -> None:
        proxy = self.new_proxy()
        publisher = self.new_client()
        subscription = self.new_client(proxy.target).subscribe("c", self.scope)
        got: list[bytes] = []
        interruptions = 0
        for round in range(30):
            first = 10 * round + 1
            publisher.publish_batch(
                FrameInput("c", self.scope, payload) for payload in numbered_payloads(first, first + 9)
            )
            # Disconnect at a different offset within each batch.
            while len(got) < first + round % 10:
                event = next(subscription)
                interruptions += isinstance(event, Interrupted)
                if isinstance(event, Frame):
                    got.append(event.payload)
            proxy.cut()
        got += next_payloads(subscription, 300 - len(got))
        self.assertEqual(got, numbered_payloads(1, 300))
        self.assertGreater(interruptions, 15)
        self.publish(b"marker")
        self.assertEqual(next_payloads(subscription, 1), [b"marker"])
        eventually(
            "the server has dropped the disconnected subscriptions",
            lambda: get_stream(self.server, "c", self.scope).subscribers == 1,
        )

    def test_reports_ephemeral_gap_after_reconnect(self) -> None:
        proxy = self.new_proxy()
        subscription = self.new_client(proxy.target).subscribe("c", self.scope)
        next_event(subscription, CaughtUp)
        self.new_client().publish("c", self.scope, b"typing", ephemeral=True)
        frame = next_event(subscription, Frame)
        self.assertEqual((frame.payload, frame.position, frame.ephemeral), (b"typing", None, True))
        proxy.cut()
        next_event(subscription, Subscribed)
        self.assertEqual(next_event(subscription, Gap).reason, GapReason.EPHEMERAL_MAYBE_MISSED)

    def test_uses_another_target_when_one_is_dead(self) -> None:
        dead_targets = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for _ in range(5):  # repeat, because each client starts with a random target
            # The client sorts its targets. The "ipv4:" prefix puts the live server last.
            client = self.new_client(*dead_targets, f"ipv4:{self.server.target}")
            client.publish("c", self.scope, b"", ephemeral=True)
            next_event(self.new_client(*dead_targets, self.server.target).subscribe("c", self.scope), Subscribed)

    def test_closing_subscription_does_not_fail_over(self) -> None:
        # Closing cancels the call, which must not be mistaken for a server failure.
        proxies = [self.new_proxy(), self.new_proxy()]
        client = self.new_client(*(proxy.target for proxy in proxies))
        for _ in range(5):
            subscription = client.subscribe("c", self.scope)
            seen: list[Event] = []
            # The thread appends each event to seen. deque() is used only to consume the lazy map().
            reader = threading.Thread(target=collections.deque, args=(map(seen.append, subscription),))
            reader.start()
            eventually("the reader has caught up", lambda: len(seen) == 2)
            subscription.close()
            reader.join(TIMEOUT)
        self.assertEqual(sorted(proxy.accepted for proxy in proxies), [0, 1])

    def test_lost_response_does_not_duplicate_frame(self) -> None:
        proxy = self.new_proxy()
        client = self.new_client(proxy.target)
        self.publish(b"first")
        client.publish("c", self.scope, b"second")
        proxy.drop_responses = True
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(client.publish, "c", self.scope, b"third")
            eventually("the frame is stored", lambda: self.head() == 3)
            proxy.drop_responses = False
            proxy.cut()
            result = future.result(TIMEOUT)
        assert result.position is not None
        self.assertEqual((result.position.sequence, self.head()), (3, 3))

    def test_does_not_retry_frame_without_key(self) -> None:
        proxy = self.new_proxy()
        client = self.new_client(proxy.target)
        self.publish(b"first")
        client.publish("c", self.scope, b"second")
        proxy.drop_responses = True
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(client.publish, "c", self.scope, b"third", idempotency_key="")
            eventually("the frame is stored", lambda: self.head() == 3)
            proxy.cut()  # first, because the response may not have reached the proxy yet
            proxy.drop_responses = False
            with self.assertRaises(OutcomeUnknown):
                future.result(TIMEOUT)
        self.publish(b"marker")
        self.assertEqual(next_payloads(self.new_client().subscribe("c", self.scope), 4)[2:], [b"third", b"marker"])

    def test_publish_timeout_raises_outcome_unknown(self) -> None:
        proxy = self.new_proxy()
        client = self.new_client(proxy.target)
        client.publish("c", self.scope, b"1")
        proxy.drop_responses = True
        with self.assertRaises(OutcomeUnknown):
            client.publish("c", self.scope, b"2", timeout=0.3)

    def test_concurrent_use(self) -> None:
        client = self.new_client()

        def follow(number: int) -> list[bytes]:
            return next_payloads(client.subscribe("c", f"{self.scope}/{number}"), 20)

        with ThreadPoolExecutor(8) as pool:
            followers = [pool.submit(follow, number) for number in range(4)]
            for payload in numbered_payloads(1, 20):
                publishes = [pool.submit(client.publish, "c", f"{self.scope}/{n}", payload) for n in range(4)]
                for publish in publishes:
                    publish.result(TIMEOUT)
            for follower in followers:
                self.assertEqual(follower.result(TIMEOUT), numbered_payloads(1, 20))


class ClosingTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.addCleanup(self.server.close)
        self.client = Client(self.server.target)
        self.addCleanup(self.client.close)

    def start_reader(self, subscription: Subscription) -> tuple[threading.Thread, list[Event]]:
        events: list[Event] = []
        reader = threading.Thread(target=lambda: events.extend(subscription), daemon=True)
        reader.start()
        return reader, events

    def test_close_wakes_blocked_iterator(self) -> None:
        subscription = self.client.subscribe("c", "s")
        next_event(subscription, CaughtUp)
        reader, events = self.start_reader(subscription)
        subscription.close()
        reader.join(TIMEOUT)
        self.assertEqual((reader.is_alive(), events), (False, []))

    def test_close_interrupts_backoff(self) -> None:
        client = Client(self.server.target, backoff=(3600.0, 3600.0))
        self.addCleanup(client.close)
        subscription = client.subscribe("c", "s")
        next_event(subscription, CaughtUp)
        self.server.kill()
        next_event(subscription, Interrupted)
        reader, _ = self.start_reader(subscription)
        client.close()
        reader.join(TIMEOUT)
        self.assertFalse(reader.is_alive())

    def test_client_close_ends_subscriptions(self) -> None:
        subscriptions = [self.client.subscribe("c", str(n)) for n in range(3)]
        for subscription in subscriptions:
            next_event(subscription, CaughtUp)
        readers = [self.start_reader(subscription)[0] for subscription in subscriptions]
        self.client.close()
        for reader in readers:
            reader.join(TIMEOUT)
            self.assertFalse(reader.is_alive())
        with self.assertRaises(ValueError):
            self.client.subscribe("c", "s")


class RestartTest(unittest.TestCase):
    """Restarts the server at the same address."""

    def setUp(self) -> None:
        self.server = Server()
        self.addCleanup(self.server.close)
        self.client = Client(self.server.target, backoff=(0.01, 0.1))
        self.addCleanup(self.client.close)

    def test_resumes_after_a_crash(self) -> None:
        subscription = self.client.subscribe("c", "s")
        for round in range(2):
            self.client.publish("c", "s", b"before")
            self.assertEqual(next_payloads(subscription, 1), [b"before"])
            self.server.kill()
            self.server.start()
            self.client.publish("c", "s", b"after")
            self.assertTrue(next_event(subscription, Subscribed).resumed or round == 0)
            self.assertEqual(next_payloads(subscription, 1), [b"after"])

    def test_reports_draining(self) -> None:
        subscription = self.client.subscribe("c", "s")
        next_event(subscription, CaughtUp)
        self.server.terminate()
        interrupted = next_event(subscription, Interrupted)
        self.assertEqual(interrupted.error.reason, "DRAINING")
        self.server.wait()
        self.server.start()
        self.assertTrue(next_event(subscription, Subscribed).resumed)

    def test_publish_retries_across_restart(self) -> None:
        self.client.publish("c", "s", b"1")
        self.server.kill()
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(self.client.publish, "c", "s", b"2")
            self.server.start()
            result = future.result(TIMEOUT)
        assert result.position is not None
        self.assertEqual(result.position.sequence, 2)
