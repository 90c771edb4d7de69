"""The asyncio client. Its API mirrors `fanfare.Client`.

async with fanfare.aio.Client("127.0.0.1:7420") as client:
    await client.publish("chat/messages", "room-1", b"hello")
    async with client.subscribe("chat/messages", "room-1") as subscription:
        async for event in subscription:
            ...
"""

from __future__ import annotations

import asyncio
import inspect
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping, Sequence
from typing import (
    Any,
    Callable,
    NamedTuple,
    Optional,
    Union,
    cast,
)

import grpc
import grpc.aio

from ._auth import AuthState, Metadata, expires_soon, token_error
from ._base import CHANNEL_OPTIONS, ClientBase, ClientClosed, SubscriptionBase
from ._requests import batch_from_proto, batch_request, close_request, publish_request, published_from_proto
from ._resumption import Resumption
from .errors import FanfareError, from_rpc_error, should_fail_over
from .events import Event
from .frames import FrameInput, Position, Published, Start, position_from_proto
from .v1 import fanfare_pb2_grpc as rpc


class _Connection(NamedTuple):
    channel: grpc.aio.Channel
    stub: rpc.FanfareServiceStub


class Client(ClientBase[_Connection]):
    """The asyncio version of `fanfare.Client`, with the same arguments.

    Blocking methods are coroutines, and ``token`` may be a coroutine function. A client is
    bound to the event loop in which it is first used.
    """

    def __init__(
        self,
        targets: Union[str, Sequence[str]],
        *,
        credentials: Optional[grpc.ChannelCredentials] = None,
        options: Sequence[tuple[str, Any]] = (),
        timeout: float = 30.0,
        attempt_timeout: float = 10.0,
        idle_timeout: float = 60.0,
        backoff: tuple[float, float] = (0.1, 5.0),
        token: Optional[Callable[[bool], Union[str, Awaitable[str]]]] = None,
    ) -> None:
        all_options = (*options, *CHANNEL_OPTIONS)

        def connect(target: str) -> _Connection:
            if credentials is None:
                channel = grpc.aio.insecure_channel(target, all_options)
            else:
                channel = grpc.aio.secure_channel(target, credentials, all_options)
            return _Connection(channel, rpc.FanfareServiceStub(channel))

        super().__init__(targets, connect, timeout, attempt_timeout, idle_timeout, backoff, token is not None)
        self._token = token
        # Serializes token callbacks. Created lazily so that it binds to the running
        # loop.
        self._token_lock: Optional[asyncio.Lock] = None
        self._closed = False
        self._subscriptions: weakref.WeakSet[Subscription] = weakref.WeakSet()

    async def publish(
        self,
        channel: str,
        scope: str = "",
        payload: bytes = b"",
        *,
        content_type: str = "",
        event_type: str = "",
        headers: Optional[Mapping[str, str]] = None,
        idempotency_key: Optional[str] = None,
        expected_sequence: Optional[int] = None,
        expected_epoch: Optional[int] = None,
        ephemeral: bool = False,
        timeout: Optional[float] = None,
    ) -> Published:
        """Publishes a frame. See `fanfare.Client.publish`."""
        frame = FrameInput(
            channel,
            scope,
            payload,
            content_type,
            event_type,
            headers or {},
            idempotency_key,
            expected_sequence,
            expected_epoch,
            ephemeral,
        )
        request, idempotent = publish_request(frame)
        return published_from_proto(await self._call("Publish", request, idempotent, timeout))

    async def publish_batch(self, frames: Iterable[FrameInput], *, timeout: Optional[float] = None) -> list[Published]:
        """Publishes frames atomically. See `fanfare.Client.publish_batch`."""
        request, idempotent = batch_request(frames)
        return batch_from_proto(await self._call("PublishBatch", request, idempotent, timeout))

    async def close_stream(
        self,
        channel: str,
        scope: str = "",
        *,
        expected_epoch: Optional[int] = None,
        timeout: Optional[float] = None,
    ) -> Position:
        """Closes a stream. See `fanfare.Client.close_stream`."""
        request, idempotent = close_request(channel, scope, expected_epoch)
        return position_from_proto((await self._call("CloseStream", request, idempotent, timeout)).last)

    def subscribe(self, channel: str, scope: str = "", start: Start = Start.oldest()) -> Subscription:
        """Subscribes to a stream. See `fanfare.Client.subscribe`."""
        if self._closed:
            raise ClientClosed
        subscription = Subscription(self, self._new_resumption(channel, scope, start), self._new_auth_state())
        self._subscriptions.add(subscription)
        return subscription

    async def close(self) -> None:
        """Closes all subscriptions and connections. See `fanfare.Client.close`."""
        self._closed = True
        for subscription in list(self._subscriptions):
            subscription.close()
        for connection in self._targets.close():
            await connection.channel.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call(self, method: str, request: Any, idempotent: bool, timeout: Optional[float]) -> Any:
        retries, auth = self._new_retry_state(idempotent, timeout), self._new_auth_state()
        error: Optional[FanfareError] = None
        while True:
            try:
                metadata = await self._auth_metadata(auth)
                index, connection = self._targets.current()
                call = getattr(connection.stub, method)(request, timeout=retries.timeout(), metadata=metadata)
                return await _await_response(call)
            except FanfareError as token_failure:
                raise retries.final_error(token_failure)
            except grpc.RpcError as rpc_error:
                error = from_rpc_error(rpc_error)
                if error.code is grpc.StatusCode.DEADLINE_EXCEEDED:
                    error = self._targets.explain_timeout(error)
            except (_CallCanceled, ClientClosed) as ended:
                if isinstance(ended, _CallCanceled):
                    error = FanfareError(grpc.StatusCode.CANCELLED, "the client was closed")
                elif error is None:
                    raise
                retries.record_failure(error)
                raise retries.final_error(error)
            if auth.try_refresh(error):
                continue
            if should_fail_over(error):
                self._targets.fail_over(index)
            await asyncio.sleep(retries.record_failure(error))

    async def _auth_metadata(self, auth: AuthState) -> Metadata:
        """Returns the authorization metadata. Raises `FanfareError` if the callback fails."""
        if self._token is None:
            return auth.metadata(None)
        if self._token_lock is None:
            self._token_lock = asyncio.Lock()
        async with self._token_lock:
            token = self._token_cache.newer_than(auth.rejected)
            if token is None:
                try:
                    token = await self._fetch_token(bool(auth.rejected))
                    if not auth.rejected and expires_soon(token):
                        token = await self._fetch_token(True)
                    self._token_cache.store(token)
                except Exception as cause:
                    raise token_error(cause) from cause
        return auth.metadata(token)

    async def _fetch_token(self, refresh: bool) -> str:
        assert self._token is not None
        token: Any = self._token(refresh)
        if inspect.isawaitable(token):
            token = await token
        return cast(str, token)


class _CallCanceled(Exception):
    """The call was canceled by closing the client."""


async def _await_response(call: Any) -> Any:
    """Waits for a call's response.

    Awaiting the call directly would raise CancelledError when the client is closed, which
    is indistinguishable from cancellation of the calling task.
    """
    response = asyncio.ensure_future(call)
    try:
        await asyncio.wait((response,))
    except asyncio.CancelledError:
        response.cancel()
        raise
    if response.cancelled():
        raise _CallCanceled
    return response.result()


class Subscription(SubscriptionBase[_Connection]):
    """An asynchronous iterator of a stream's events. See `fanfare.Subscription`.

    Canceling a wait, for example with ``asyncio.wait_for``, loses no events. Only one task
    may iterate at a time; any task may call `close`.
    """

    def __init__(self, client: Client, resumption: Resumption, auth: AuthState) -> None:
        super().__init__(client._targets, resumption, auth)
        self._client = client
        self._closing = asyncio.Event()
        self._read: Optional[asyncio.Future[Any]] = None
        self._timed_out = False
        if client._token is None:  # otherwise the first iteration starts the call
            self._open_call(auth.metadata(None))

    def close(self) -> None:
        """Ends the subscription and wakes a waiting iterator."""
        self._targets.leave(self, self._group)
        self._closing.set()
        if self._call is not None:
            self._call.cancel()

    def __aiter__(self) -> AsyncIterator[Event]:
        return self

    async def __anext__(self) -> Event:
        while not self._closing.is_set():
            event = self._pop_event()
            if event is not None:
                return event
            if self._finished:
                break
            if self._call is not None:
                await self._receive()
            elif not await self._wait_for_close(self._resume_at):
                await self._start_call()
        raise StopAsyncIteration

    async def __aenter__(self) -> Subscription:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _wait_for_close(self, deadline: float) -> bool:
        try:
            await asyncio.wait_for(self._closing.wait(), deadline - time.monotonic())
        except asyncio.TimeoutError:
            return False
        return True

    async def _start_call(self) -> None:
        try:
            metadata = await self._client._auth_metadata(self._auth)
        except FanfareError as error:
            self._resumption.next_request()  # resets the per-call state
            self._schedule_retry(error)
            return
        if not self._closing.is_set():
            self._open_call(metadata)

    def _open_call(self, metadata: Metadata) -> None:
        self._read, self._timed_out = None, False
        self._target_index, connection = self._targets.current(self._group)
        self._call = connection.stub.Subscribe(self._resumption.next_request(), metadata=metadata)

    async def _receive(self) -> None:
        if self._read is None:
            self._read = asyncio.ensure_future(self._call.read())
            self._start_idle_timer(self._read)
        # Canceling a read would cancel the whole call. asyncio.wait leaves the read
        # running when this task is canceled.
        await asyncio.wait((self._read,))
        read, self._read = self._read, None
        if read.cancelled():
            if self._timed_out:
                self._handle_end(self._idle_error(self._client._idle_timeout))
            elif not self._closing.is_set():
                self._handle_end(FanfareError(grpc.StatusCode.CANCELLED, "the call was canceled"))
            return
        try:
            response = read.result()
        except grpc.RpcError as rpc_error:
            self._handle_end(from_rpc_error(rpc_error))
            return
        if response is grpc.aio.EOF:
            self._handle_end(None)
        else:
            self._handle_response(response)

    def _start_idle_timer(self, read: asyncio.Future[Any]) -> None:
        """Applies the idle timeout to a read, even while no task is awaiting it."""
        loop, timeout = asyncio.get_running_loop(), self._client._idle_timeout

        def on_timeout() -> None:
            # Allow a grace period: a busy event loop may have a message still to
            # process.
            if not read.done():
                loop.call_later(min(1.0, timeout / 10), cancel_read)

        def cancel_read() -> None:
            self._timed_out = read.cancel()

        def done(_: Any) -> None:
            timer.cancel()
            if not read.cancelled():
                read.exception()  # avoids asyncio's "exception was never retrieved"

        timer = loop.call_later(timeout, on_timeout)
        read.add_done_callback(done)
