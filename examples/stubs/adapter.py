"""Serves streams to browsers as server-sent events (SSE), over one Session call.

    GET /events?channel=CHANNEL&scope=SCOPE&from=oldest|live

The adapter keeps no positions. When anything fails, it ends the affected responses, and each
EventSource resumes from its last event ID. docs/guides/sse-adapter.md explains the rules.
"""

import argparse
import asyncio
import base64
import contextlib
import itertools
import json
import logging
import pathlib
import random
import re

from aiohttp import web
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc
from google.rpc import code_pb2

import common

WINDOW = 64 << 10  # bytes of credit for each browser
HEADERS_TIMEOUT = 5  # seconds
KEEPALIVE_INTERVAL = 15  # seconds
WRITE_TIMEOUT = 30  # seconds
HEADERS = {"Content-Type": "text/event-stream", "Cache-Control": "no-store, no-transform", "X-Accel-Buffering": "no"}
PERMANENT_ERRORS = {code_pb2.INVALID_ARGUMENT: 400, code_pb2.PERMISSION_DENIED: 403}


async def authorize(request, channel, scope):
    """Put your application's access check here. This one lets anyone read all but the reserved channels."""
    return not channel.startswith("fanfare.")


def encode_event(name, data, event_id=None):
    # SSE also ends a line at a lone CR, with which a payload could otherwise forge events.
    lines = [f"event: {name}"] + [f"data: {line}" for line in re.split("\r\n|\r|\n", data)]
    if event_id:  # An empty ID would erase the browser's position.
        lines.append(f"id: {event_id}")
    return "\n".join(lines) + "\n\n"


def encode_frame(frame):
    # The connection can break between two frames of a response, so each needs its own ID.
    event_id = None if frame.ephemeral else f"{frame.position.epoch}-{frame.position.sequence}"
    try:
        text = frame.payload.decode()
        if "\0" not in text and frame.event_type not in ("open", "error"):
            return encode_event(frame.event_type or "message", text, event_id)
        fields = {"payload": text}
    except UnicodeDecodeError:
        fields = {"payload_base64": base64.b64encode(frame.payload).decode()}
    return encode_event("fanfare.frame", json.dumps({"event_type": frame.event_type, **fields}), event_id)


def encode_response(response, subscribe):
    """Returns the events for a response to the request subscribe, or a comment if there are none."""
    token = response.resume_token
    match response.WhichOneof("notice"):
        case "subscribed":
            events = encode_event("fanfare.subscribed", "{}", token)
            if subscribe.resume_token and response.subscribed.ephemeral:
                events += encode_event("fanfare.gap", json.dumps({"reason": "EPHEMERAL_MAYBE_MISSED"}))
            return events
        case "gap":
            known = response.gap.reason in pb.GapReason.values()  # A newer server can add reasons.
            reason = pb.GapReason.Name(response.gap.reason if known else 0).removeprefix("GAP_REASON_")
            return encode_event("fanfare.gap", json.dumps({"reason": reason}), token)
        case "closed":
            return encode_event("fanfare.closed", json.dumps({"sealed": response.closed.sealed}), token)
        case "caught_up":
            return encode_event("fanfare.caught_up", "{}")
        case "status":
            return encode_event("fanfare.status", json.dumps({"listening": response.status.listening}))
    return "".join(map(encode_frame, response.frames)) or ":\n"


class Subscription:
    """One browser's subscription. It belongs to one call, and so does its credit."""

    def __init__(self, call, subscription_id):
        self.call, self.id = call, subscription_id
        self.responses = asyncio.Queue()  # Credit limits its size.
        self.credit_used = 0
        self.started = False

    async def next(self, timeout):
        """Returns the next response, or an empty one after the timeout."""
        try:
            async with asyncio.timeout(timeout):
                return await self.responses.get()
        except asyncio.TimeoutError:
            return pb.SessionResponse()

    def return_credit(self, response):
        self.credit_used += response.credit_used
        if self.credit_used >= WINDOW // 2:
            self.call.send(pb.SessionRequest(credit={"subscription_id": self.id, "bytes": self.credit_used}))
            self.credit_used = 0


class Adapter:
    def __init__(self):
        self.call = None
        self.subscriptions = {}
        self.ids = itertools.count(1)  # A reused ID could get the frames of its previous owner.

    async def run(self, stub):
        """Keeps a Session call open, and passes its responses on without waiting for any browser."""
        retry = common.Retry()
        while True:
            try:
                with common.Call(stub.Session) as self.call:
                    while True:
                        self.dispatch(await self.call.receive())
                        retry.succeeded()
            except common.CallError as error:
                self.call = None
                for subscription in self.subscriptions.values():
                    subscription.responses.put_nowait(pb.SessionResponse(ended={}))
                await retry.wait(error)

    def dispatch(self, response):
        if response.HasField("ended"):
            logging.warning("subscription ended: %s", response.ended.error.message)
        for subscription_id in response.subscription_ids or [s.id for s in self.subscriptions.values() if s.started]:
            if subscription := self.subscriptions.get(subscription_id):
                subscription.started = True
                subscription.responses.put_nowait(response)

    @contextlib.contextmanager
    def subscribe(self, request):
        call, new_id = self.call, next(self.ids)
        call.send(pb.SessionRequest(subscribe={"subscription_id": new_id, "request": request, "credit": WINDOW}))
        self.subscriptions[new_id] = Subscription(call, new_id)
        try:
            yield self.subscriptions[new_id]
        finally:
            del self.subscriptions[new_id]
            call.send(pb.SessionRequest(unsubscribe={"subscription_id": new_id}))

    async def events(self, request):
        subscribe = parse_request(request)
        if not await authorize(request, subscribe.channel, subscribe.scope):
            raise web.HTTPForbidden()
        retry_field = f"retry: {random.randint(1000, 3000)}\n".encode()  # A blank line could erase the last ID.
        if self.call is None:  # EventSource would give up after any status but 200.
            return web.Response(body=retry_field, headers=HEADERS)
        with self.subscribe(subscribe) as subscription:
            response = await subscription.next(HEADERS_TIMEOUT)
            if status := PERMANENT_ERRORS.get(response.ended.error.code):
                return web.Response(status=status, text=response.ended.error.message)
            stream = web.StreamResponse(headers=HEADERS)
            try:
                await stream.prepare(request)
                await stream.write(retry_field)
                while not response.HasField("ended"):
                    async with asyncio.timeout(WRITE_TIMEOUT):
                        await stream.write(encode_response(response, subscribe).encode())
                    if response.HasField("closed"):
                        break
                    subscription.return_credit(response)
                    response = await subscription.next(KEEPALIVE_INTERVAL)
                async with asyncio.timeout(WRITE_TIMEOUT):
                    await stream.write_eof()
            except asyncio.TimeoutError, ConnectionError:
                if request.transport:
                    request.transport.abort()  # A normal close would wait for the browser to read.
            return stream


def parse_request(request):
    start = request.query.get("from", "oldest")
    last_id = request.headers.get("Last-Event-ID") or request.query.get("lastEventId")
    if start not in ("oldest", "live"):
        raise web.HTTPBadRequest(text="from must be oldest or live")
    if last_id and not re.fullmatch("[0-9]+-[0-9]+", last_id):
        raise web.HTTPBadRequest(text="Last-Event-ID must have the form EPOCH-SEQUENCE")
    fields = {"resume_token": last_id} if last_id else {start: True}
    return pb.SubscribeRequest(channel=request.query.get("channel"), scope=request.query.get("scope"), **fields)


async def page(request):
    return web.FileResponse(pathlib.Path(__file__).with_name("page.html"))


async def main(port):
    adapter, app = Adapter(), web.Application()
    app.add_routes([web.get("/", page), web.get("/events", adapter.events, allow_head=False)])
    runner = web.AppRunner(app, handler_cancellation=True)  # Cancels a handler when its browser leaves.
    await runner.setup()
    async with common.connect() as channel:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        print(f"Open http://127.0.0.1:{runner.addresses[0][1]}/", flush=True)
        await adapter.run(fanfare_pb2_grpc.FanfareServiceStub(channel))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Serves streams to browsers as server-sent events.")
    parser.add_argument("--port", type=int, default=7495)
    try:
        asyncio.run(main(parser.parse_args().port))
    except (OSError, KeyboardInterrupt) as error:
        raise SystemExit(str(error)) from None
