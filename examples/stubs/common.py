"""What the three programs share: the channel, the token, and the rules for long-lived calls.

docs/guides/stubs.md explains the rules.
"""

import asyncio
import logging
import os
import pathlib
import random

import grpc
from google.rpc import error_details_pb2, status_pb2

SILENCE_TIMEOUT = 60  # seconds, or four missed heartbeats

CHANNEL_OPTIONS = [
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_reconnect_backoff_ms", 5_000),
    ("grpc.max_receive_message_length", 8 << 20),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
]


def connect():
    """Returns a channel to the address in FANFARE_SERVER."""
    return grpc.aio.insecure_channel(os.environ.get("FANFARE_SERVER", "127.0.0.1:7420"), CHANNEL_OPTIONS)


def credentials():
    """Returns the metadata for a call. Tokens expire, so each call reads FANFARE_TOKEN_FILE again."""
    path = os.environ.get("FANFARE_TOKEN_FILE")
    return [("authorization", "Bearer " + pathlib.Path(path).read_text("utf-8-sig").strip())] if path else []


class CallError(Exception):
    """A call has ended, or one of its requests has failed."""

    def __init__(self, code, message, reason=None, delay=None):
        super().__init__(f"{code}: {message}")
        self.code = code  # the name of a gRPC status code
        self.reason = reason  # None if the error comes from gRPC or a proxy
        self.delay = delay  # the seconds to wait before a retry, if the server gave any


def call_error(error):
    """Converts a gRPC error, whose details are in a trailer."""
    reason = delay = None
    trailer = error.trailing_metadata().get("grpc-status-details-bin") or b""
    for detail in status_pb2.Status.FromString(trailer).details:
        info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
        if detail.Unpack(info):
            reason = info.reason
        elif detail.Unpack(retry):
            delay = retry.retry_delay.ToTimedelta().total_seconds()
    return CallError(error.code().name, error.details(), reason, delay)


class Call:
    """One bidirectional call. Use it in a with statement, which cancels the call at the end."""

    def __init__(self, method):
        self._requests = asyncio.Queue()
        self._call = method(self._queued_requests(), metadata=credentials())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._call.cancel()
        self._requests.put_nowait(None)

    async def _queued_requests(self):
        while (request := await self._requests.get()) is not None:
            yield request

    def send(self, request):
        """Queues a request without blocking. If the call has ended, the request is never sent."""
        self._requests.put_nowait(request)

    def close_send(self):
        """Closes the sending side after the queued requests. Later requests are never sent."""
        self._requests.put_nowait(None)

    async def receive(self):
        """Returns the next response. Raises CallError if the call ends or stays silent."""
        try:
            # A proxy can keep a dead call open, and answer the keepalive pings itself.
            async with asyncio.timeout(SILENCE_TIMEOUT):
                response = await self._call.read()
        except asyncio.TimeoutError:
            raise CallError("UNAVAILABLE", f"no response for {SILENCE_TIMEOUT} seconds") from None
        except grpc.aio.AioRpcError as error:
            raise call_error(error) from None
        if response is grpc.aio.EOF:
            raise CallError("UNAVAILABLE", "the call ended early, with the status OK")
        return response


class Retry:
    """Decides whether and when to replace a call that has failed."""

    def __init__(self):
        self._has_worked = False
        self._token_refused = False
        self._failures = 0

    def succeeded(self):
        """Records that the current call works."""
        self._has_worked, self._token_refused, self._failures = True, False, 0

    def allows(self, error):
        """Reports whether another call can succeed. Ask once for each error."""
        if error.code == "UNAUTHENTICATED" and error.reason != "TOKEN_EXPIRED":
            refused_before, self._token_refused = self._token_refused, True
            return not refused_before
        if error.code == "RESOURCE_EXHAUSTED":
            return error.delay is not None
        if error.code in ("UNIMPLEMENTED", "PERMISSION_DENIED"):
            return self._has_worked and error.reason is None  # a proxy's 404 or 403
        if error.code == "ABORTED":
            return error.reason is None  # some libraries report a broken connection this way
        return error.code in ("UNAVAILABLE", "UNKNOWN", "INTERNAL", "CANCELLED", "UNAUTHENTICATED")

    async def wait(self, error):
        """Logs the error, and waits until the next call is due."""
        logging.warning("reconnecting after %s", error)
        self._failures += 1
        await asyncio.sleep((error.delay or 0) + random.uniform(0, min(5, 0.2 * self._failures)))
