"""Tests sending and refreshing bearer tokens."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
import time
import unittest
from collections.abc import Iterator
from typing import Any, Callable, Optional

import grpc

from fanfare import Client, FanfareError, Frame, Interrupted, OutcomeUnknown, Subscribed, aio
from fanfare._auth import AuthState, expires_soon
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from . import test_aio
from .helpers import TIMEOUT, eventually, reject, serve
from .test_client import next_event
from .test_resumption import frames, subscribed

UNAUTHENTICATED = grpc.StatusCode.UNAUTHENTICATED


class AuthService(rpc.FanfareServiceServicer):
    """Accepts "token 1" at first. Calling `expire` ends open subscriptions and switches to "token 2"."""

    def __init__(self) -> None:
        self.valid_token = "token 1"
        self.expired = threading.Event()
        self.stop = threading.Event()
        self.lock = threading.Lock()
        self.auth_headers: list[Optional[str]] = []
        self.lose_next_response = False
        self.on_rejection: Optional[Callable[[], object]] = None  # runs once, before the error is sent

    def authenticate(self, context: Any) -> None:
        token = dict(context.invocation_metadata()).get("authorization")
        with self.lock:
            self.auth_headers.append(token)
        if token != "Bearer " + self.valid_token:
            action, self.on_rejection = self.on_rejection, None
            if action:
                action()
            reject(context, UNAUTHENTICATED, "UNAUTHENTICATED")

    def expire(self) -> None:
        self.valid_token = "token 2"
        self.expired.set()

    def Publish(self, request: pb.PublishRequest, context: Any) -> pb.PublishResponse:
        if self.lose_next_response:
            self.lose_next_response = False
            context.abort(grpc.StatusCode.UNKNOWN, "response lost")
        self.authenticate(context)
        return pb.PublishResponse(position=pb.Position(epoch=7, sequence=1))

    def GetPresence(self, request: pb.GetPresenceRequest, context: Any) -> pb.GetPresenceResponse:
        self.authenticate(context)
        return pb.GetPresenceResponse(position=pb.Position(epoch=7))

    def Subscribe(self, request: pb.SubscribeRequest, context: Any) -> Iterator[pb.SubscribeResponse]:
        self.authenticate(context)
        will_expire = not self.expired.is_set()
        after = request.after.sequence
        yield subscribed(after, resumed=request.HasField("after"))
        yield frames(after + 1)
        if will_expire:
            self.expired.wait(TIMEOUT)
            reject(context, UNAUTHENTICATED, "TOKEN_EXPIRED")
        self.stop.wait(TIMEOUT)


class TokenSource:
    """A token callback that advances to the next token on each refresh."""

    def __init__(self, *tokens: str) -> None:
        self.tokens = list(tokens)
        self.refresh_args: list[bool] = []

    def __call__(self, refresh: bool) -> str:
        self.refresh_args.append(refresh)
        if refresh:
            self.tokens.pop(0)
        if not self.tokens:
            raise RuntimeError("there are no more tokens")
        return self.tokens[0]


def make_jwt(expires: float) -> str:
    claims = base64.urlsafe_b64encode(json.dumps({"exp": expires}).encode()).rstrip(b"=").decode()
    return f"e30.{claims}.c2ln"  # the header is "{}" and the signature is "sig", in base64


class AuthStateTest(unittest.TestCase):
    def test_cached_token_does_not_use_up_refresh_at_later_expiries(self) -> None:
        auth, rejection = AuthState(True), FanfareError(grpc.StatusCode.UNAUTHENTICATED, "expired")
        auth.metadata("first")
        for expiry in range(2):
            self.assertTrue(auth.try_refresh(rejection))
            auth.mark_cached()
            auth.metadata(f"cached {expiry}")
            self.assertTrue(auth.try_refresh(rejection), f"expiry {expiry}")
            auth.metadata(f"refreshed {expiry}")
            auth.mark_accepted()


class TokenTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = AuthService()
        self.target = serve(self, self.server)
        self.addCleanup(self.server.stop.set)
        self.addCleanup(self.server.expired.set)

    def new_client(self, source: TokenSource) -> Client:
        client = Client(self.target, backoff=(0.01, 0.01), token=source)
        self.addCleanup(client.close)
        return client

    def test_token_is_sent_with_each_call(self) -> None:
        client = self.new_client(TokenSource("token 1"))
        client.publish("c", "", b"")
        next_event(client.subscribe("c"), Subscribed)
        self.assertEqual(self.server.auth_headers, ["Bearer token 1"] * 2)

    def test_token_is_omitted_without_callback(self) -> None:
        with Client(self.target) as client, self.assertRaises(FanfareError):
            client.publish("c", "", b"")
        self.assertEqual(self.server.auth_headers, [None])

    def test_token_is_refreshed_once_after_rejection(self) -> None:
        source = TokenSource("old", "token 1")
        client = self.new_client(source)
        client.publish("c", "", b"")
        self.assertEqual(source.refresh_args, [False, True])
        self.assertEqual(self.server.auth_headers, ["Bearer old", "Bearer token 1"])
        client.publish("c", "", b"")
        self.assertEqual(source.refresh_args, [False, True, False])

    def test_second_rejection_is_final(self) -> None:
        for call in (
            lambda client: client.publish("c", "", b""),
            lambda client: next_event(client.subscribe("c"), Frame),
        ):
            source = TokenSource("old", "older", "token 1")
            with self.assertRaises(FanfareError) as raised:
                call(self.new_client(source))
            self.assertEqual((raised.exception.code, raised.exception.reason), (UNAUTHENTICATED, "UNAUTHENTICATED"))
            self.assertEqual(source.refresh_args, [False, True])

    def test_rejection_is_final_without_callback(self) -> None:
        with Client(self.target) as client, self.assertRaises(FanfareError) as raised:
            next_event(client.subscribe("c"), Frame)
        self.assertEqual(raised.exception.code, UNAUTHENTICATED)

    def test_subscriptions_share_one_refresh(self) -> None:
        source = TokenSource("token 1", "token 2", "token 3")
        client = self.new_client(source)
        subscriptions = [client.subscribe("c", str(n)) for n in range(5)]
        for subscription in subscriptions:
            self.assertEqual(next_event(subscription, Frame).payload, b"1")
        self.server.expire()
        for subscription in subscriptions:
            self.assertEqual(next_event(subscription, Interrupted).error.reason, "TOKEN_EXPIRED")
            self.assertEqual(next_event(subscription, Frame).payload, b"2")
        self.assertEqual(source.refresh_args, [False] * 5 + [True] + [False] * 4)
        self.assertEqual(self.server.auth_headers, ["Bearer token 1"] * 5 + ["Bearer token 2"] * 5)

    def test_cached_token_does_not_use_up_refresh(self) -> None:
        def source(refresh: bool) -> str:
            return "token 1" if refresh else cached.pop(0)

        client = Client(self.target, backoff=(0.01, 0.01), token=source)
        self.addCleanup(client.close)
        cached = ["old", "token 1", "revoked"]
        self.server.on_rejection = lambda: client.publish("c", "", b"")
        client.publish("c", "", b"")
        self.assertEqual(self.server.auth_headers, ["Bearer old", "Bearer token 1", "Bearer revoked", "Bearer token 1"])

    def test_subscription_retries_failed_callback(self) -> None:
        fail_next_call = True

        def source(refresh: bool) -> str:
            nonlocal fail_next_call
            if fail_next_call:
                fail_next_call = False
                raise ConnectionError("issuer unavailable")
            return "token 1"

        with Client(self.target, backoff=(0.01, 0.01), token=source) as client:
            with self.assertLogs("fanfare", "WARNING") as log:
                self.assertEqual(next_event(client.subscribe("c"), Frame).payload, b"1")
        self.assertIn("get token: issuer unavailable", log.output[0])

    def test_callback_error_fails_publish(self) -> None:
        with self.assertRaisesRegex(FanfareError, "get token: there are no more tokens") as raised:
            self.new_client(TokenSource()).publish("c", "", b"")
        self.assertIsInstance(raised.exception.__cause__, RuntimeError)
        # If an earlier attempt may have succeeded, the error must be OutcomeUnknown
        # instead.
        self.server.lose_next_response = True
        tokens = ["token 1"]
        client = Client(self.target, backoff=(0.01, 0.01), token=lambda refresh: tokens.pop())
        self.addCleanup(client.close)
        with self.assertRaises(OutcomeUnknown):
            client.publish("c", "", b"")

    def test_hung_callback_is_named_by_other_calls(self) -> None:
        called = threading.Event()

        def source(refresh: bool) -> str:
            called.set()
            self.server.stop.wait(TIMEOUT)
            return "token 1"

        with Client(self.target, token=source, idle_timeout=0.1) as client:
            client.work("c", "g", print)
            called.wait(TIMEOUT)
            self.assertRaisesRegex(FanfareError, "get token", client.publish, "c", "", b"")

    def test_callback_must_return_str(self) -> None:
        with self.assertRaisesRegex(FanfareError, "must be a str, not bytes"):
            Client(self.target, token=lambda refresh: b"token 1").publish("c", "", b"")  # type: ignore[arg-type, return-value]

    def test_token_may_be_text_from_a_file(self) -> None:
        async def publish(token: Any) -> None:
            async with aio.Client(self.target, token=token) as client:
                await client.publish("c", "", b"")

        tokens: list[Any] = ["token 1\n", TokenSource("token 1\r\n")]
        for token in tokens:
            with Client(self.target, token=token) as client:
                client.publish("c", "", b"")
            asyncio.run(publish(token))

    def test_invalid_token_is_not_quoted(self) -> None:
        with self.assertRaisesRegex(ValueError, "^token must have only printable ASCII characters$"):
            Client(self.target, token="secret\nsecret")
        with self.assertRaisesRegex(FanfareError, "get token: token must have only printable ASCII characters$"):
            self.new_client(TokenSource("secret\nsecret")).publish("c", "", b"")

    def test_token_size_is_checked_without_byte_order_mark(self) -> None:
        with self.assertRaisesRegex(ValueError, "has 14337 bytes, the limit is 14336$"):
            Client(self.target, token="\ufeff" + "x" * 14337 + "\r\n")

    def test_token_is_refreshed_before_expiry(self) -> None:
        self.server.valid_token = make_jwt(time.time() + 3600)
        source = TokenSource(make_jwt(time.time() + 5), self.server.valid_token)
        self.new_client(source).publish("c", "", b"")
        self.assertEqual(source.refresh_args, [False, True])
        self.assertEqual(len(self.server.auth_headers), 1)

    def test_expires_soon_ignores_opaque_tokens(self) -> None:
        for token in ("", "a", "a.b.c", "a.!.c", "e30.bnVsbA.c", "e30.e30.c", make_jwt(time.time() + 60)):
            self.assertFalse(expires_soon(token), token)
        self.assertTrue(expires_soon(make_jwt(0)))


class AioTokenTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.server = AuthService()
        self.target = serve(self, self.server)
        self.addCleanup(self.server.stop.set)
        self.addCleanup(self.server.expired.set)

    async def test_subscriptions_share_one_refresh(self) -> None:
        tokens = TokenSource("token 1", "token 2", "token 3")

        async def source(refresh: bool) -> str:
            token = tokens(refresh)
            await asyncio.sleep(0)
            return token

        async with aio.Client(self.target, backoff=(0.01, 0.01), token=source) as client:
            await client.publish("c", "", b"")
            subscriptions = [client.subscribe("c", str(n)) for n in range(5)]
            for frame in await asyncio.gather(*(test_aio.next_event(s, Frame) for s in subscriptions)):
                self.assertEqual(frame.payload, b"1")
            self.server.expire()
            for frame in await asyncio.gather(*(test_aio.next_event(s, Frame) for s in subscriptions)):
                self.assertEqual(frame.payload, b"2")
        self.assertEqual(tokens.refresh_args, [False] * 6 + [True] + [False] * 4)

    async def test_cached_token_does_not_use_up_refresh(self) -> None:
        def source(refresh: bool) -> str:
            return "token 1" if refresh else cached.pop(0)

        async with aio.Client(self.target, backoff=(0.01, 0.01), token=source) as client:
            cached, loop = ["old", "token 1", "revoked"], asyncio.get_running_loop()
            self.server.on_rejection = lambda: asyncio.run_coroutine_threadsafe(
                client.publish("c", "", b""), loop
            ).result()
            await client.publish("c", "", b"")
        self.assertEqual(self.server.auth_headers, ["Bearer old", "Bearer token 1", "Bearer revoked", "Bearer token 1"])

    async def test_second_rejection_fails_publish(self) -> None:
        # The callback may also be a plain function.
        source = TokenSource("old", "older", "token 1")
        async with aio.Client(self.target, backoff=(0.01, 0.01), token=source) as client:
            with self.assertRaises(FanfareError) as raised:
                await client.publish("c", "", b"")
            self.assertEqual((raised.exception.code, source.refresh_args), (UNAUTHENTICATED, [False, True]))

    async def test_second_rejection_fails_subscription(self) -> None:
        source = TokenSource("old", "older", "token 1")
        async with aio.Client(self.target, backoff=(0.01, 0.01), token=source) as client:
            with self.assertRaises(FanfareError) as raised:
                await test_aio.next_event(client.subscribe("c"), Frame)
            self.assertEqual((raised.exception.code, source.refresh_args), (UNAUTHENTICATED, [False, True]))

    async def test_subscription_starts_before_first_read(self) -> None:
        async with aio.Client(self.target, token="token 1") as client, client.subscribe("c"):
            await asyncio.to_thread(eventually, "the server has the call", lambda: bool(self.server.auth_headers))

    async def test_callback_may_raise_cancelled_error(self) -> None:
        async def source(refresh: bool) -> str:
            raise asyncio.CancelledError

        async with aio.Client(self.target, token=source) as client:
            with self.assertRaisesRegex(FanfareError, "get token"):
                await client.publish("c", "", b"")

    async def test_canceled_fetch_is_retried(self) -> None:
        token_ready = asyncio.Event()

        async def source(refresh: bool) -> str:
            await token_ready.wait()
            return "token 1"

        async with aio.Client(self.target, token=source) as client:
            subscription = client.subscribe("c")
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(subscription.__anext__(), 0.01)
            token_ready.set()
            self.assertEqual((await test_aio.next_event(subscription, Frame)).payload, b"1")

    async def test_each_call_of_the_callback_has_its_own_time_limit(self) -> None:
        async def source(refresh: bool) -> str:
            await asyncio.sleep(1.1)
            return "token 1" if refresh else make_jwt(time.time())

        async with aio.Client(self.target, idle_timeout=2, token=source) as client:
            await client.publish("c", "", b"")

    async def test_canceled_wait_does_not_restart_presence_load(self) -> None:
        token_ready = asyncio.Event()
        calls = 0

        async def source(refresh: bool) -> str:
            nonlocal calls
            calls += 1
            await token_ready.wait()
            return "token 1"

        async with aio.Client(self.target, token=source) as client, client.watch_presence("c") as watch:
            while calls == 0:
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(watch.__anext__(), 0.05)
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(watch.__anext__(), 0.2)
            self.assertEqual(calls, 1)
            token_ready.set()
            self.assertEqual((await asyncio.wait_for(watch.__anext__(), TIMEOUT)).members, [])


class BackdatedTokenTest(unittest.TestCase):
    def test_repeated_token_gets_one_more_try(self):
        auth, waits = AuthState(True), []
        for token in "aabb":
            auth.metadata(token)
            error = FanfareError(grpc.StatusCode.UNAUTHENTICATED, "revoked")
            error._reissue_in = 30.0
            waits.append((auth.try_refresh(error), error.retry_in))
        self.assertEqual(waits, [(True, None), (True, 1.0), (True, 30.0), (False, None)])

    def test_short_retry_time_does_not_outlast_token(self):
        auth, waits = AuthState(True), []
        for retry_in in 0.05, None, None, None:
            auth.metadata("a")
            error = FanfareError(grpc.StatusCode.UNAUTHENTICATED, "revoked")
            error.retry_in, error._reissue_in = retry_in, 30.0
            waits.append((auth.try_refresh(error), error.retry_in))
        self.assertEqual(waits, [(True, 0.05), (True, None), (True, 1.0), (False, None)])
