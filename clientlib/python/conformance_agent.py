"""Lets the conformance test suite control the Python client.

The agent reads commands from stdin and writes events to stdout, one JSON object per line;
see ../conformance/README.md. It uses only the client's public API. Pass the command-line
argument "asyncio" to test fanfare.aio.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import json
import logging
import os
import sys
import threading
import time
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Callable, Optional, Union

import grpc

from fanfare import (
    CaughtUp,
    Client,
    Closed,
    Enqueued,
    Event,
    FanfareError,
    Frame,
    FrameInput,
    Gap,
    Interrupted,
    MapUpdate,
    Member,
    Page,
    Position,
    PresenceUpdate,
    PresenceWatch,
    Published,
    Start,
    Status,
    StreamState,
    Subscribed,
    Subscription,
    Task,
    Watch,
    Worker,
    aio,
)

Message = dict[str, Any]

CA_FILE = os.getenv("FANFARE_CONFORMANCE_CA_FILE")
CREDENTIALS = grpc.ssl_channel_credentials(Path(CA_FILE).read_bytes()) if CA_FILE else None

UNARY_OPS = (
    "publish",
    "publish_batch",
    "seal_stream",
    "close_stream",
    "get_stream",
    "read_frames",
    "get_presence",
    "revoke",
    "enqueue",
)

_output_lock = threading.Lock()
_caller_token: ContextVar[Optional[str]] = ContextVar("caller_token", default=None)


def emit(event: str, **fields: Any) -> None:
    line = json.dumps({"event": event, **fields})
    with _output_lock:
        print(line, flush=True)


def emit_error(error: FanfareError, **fields: Any) -> None:
    emit("error", **fields, code=error.code.name, reason=error.reason)


class Tokens:
    """The tokens supplied by the test, in order of use."""

    def __init__(self) -> None:
        self.remaining: list[str] = []
        self.url: Optional[str] = None
        self.timeout: Optional[float] = None

    def get(self, refresh: bool) -> str:
        """Returns the caller's own token, or else the current one, which a refresh advances."""
        if token := _caller_token.get():
            return token
        if self.url:
            try:
                with urllib.request.urlopen(self.url, timeout=self.timeout) as response:
                    return str(response.read(), "ascii")
            except OSError as error:  # raise an error that a server could also have sent
                raise FanfareError(grpc.StatusCode.PERMISSION_DENIED, str(error))
        if refresh and len(self.remaining) > 1:
            self.remaining.pop(0)
        return self.remaining[0]


def client_options(command: Message, token: Callable[[bool], object]) -> dict[str, Any]:
    options: dict[str, Any] = {"credentials": CREDENTIALS}
    if command.get("tokens") or command.get("token_url"):
        options["token"] = token
    if "idle_timeout_ms" in command:
        options["idle_timeout"] = command["idle_timeout_ms"] / 1000
    if "timeout_ms" in command:
        options["timeout"] = command["timeout_ms"] / 1000
    return options


class Agent:
    """Drives the threaded client."""

    def __init__(self) -> None:
        self.client: Client
        self.subscriptions: dict[str, Union[Subscription, Watch, PresenceWatch]] = {}
        self.readers: dict[str, threading.Thread] = {}
        self.tokens = Tokens()
        # Runs the unary commands concurrently, so that a call to an unresponsive replica delays no other.
        self.executor = ThreadPoolExecutor(256)

    def run(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if command["op"] == "quit":
                break
            self.handle(command)
        self.quit()

    def handle(self, command: Message) -> None:
        op, id = command["op"], command.get("id", "")
        _caller_token.set(command.get("token"))
        if op == "connect":
            self.tokens.url = command.get("token_url")
            self.tokens.timeout = 3.0  # the blocking client cannot interrupt its callback
            self.client = Client(command["targets"], **client_options(command, self.tokens.get))
            self.publisher = self.client.publisher()
            emit("connected", language="python", features=[])
        elif op == "tokens":
            self.tokens.remaining = command["tokens"]
        elif op in UNARY_OPS:
            self.executor.submit(copy_context().run, emit_outcome, command, lambda: call_client(self.client, command))
        elif op == "publish_pipelined":
            try:
                emit_when_done(command, self.publisher.publish(parse_frame(command)))
            except FanfareError as error:
                emit_error(error, id=id)
        elif op in ("subscribe", "watch", "watch_presence"):
            subscription = start_subscription(self.client, command)
            reader = threading.Thread(target=emit_events, args=(id, subscription))
            self.subscriptions[id], self.readers[id] = subscription, reader
            reader.start()
        elif op == "work":
            worker = self.client.work(command["channel"], command["group"], lambda task: handle_task(command, task))
            threading.Thread(target=emit_worker_error, args=(id, worker)).start()
        elif op == "close":
            emit_outcome(command, self.client.close)
        elif op == "unsubscribe":
            self.subscriptions[id].close()  # the reader thread emits "ended"
        else:
            emit("error", id=id, code="UNIMPLEMENTED", reason="")

    def quit(self) -> None:
        self.executor.shutdown()
        if hasattr(self, "client"):
            self.client.close()
        for reader in self.readers.values():
            reader.join()


def emit_outcome(command: Message, get_result: Callable[[], Any]) -> None:
    """Calls get_result and emits its return value or error as the reply to a command."""
    try:
        emit_result(command, get_result())
    except FanfareError as error:
        emit_error(error, id=command["id"])
    except Exception:
        logging.exception("%s", command["op"])
        emit("error", id=command["id"], code="INTERNAL", reason="")


def emit_when_done(command: Message, future: Union[Future[Published], asyncio.Future[Published]]) -> None:
    if not command.get("ignore_result"):
        future.add_done_callback(lambda _: emit_outcome(command, future.result))


def emit_events(id: str, subscription: Union[Subscription, Watch, PresenceWatch]) -> None:
    try:
        for event in subscription:
            emit_event(id, event)
    except FanfareError as error:
        emit_error(error, id=id)
    else:
        emit("ended", id=id)


def emit_worker_error(id: str, worker: Worker) -> None:
    try:
        worker.wait()
    except FanfareError as error:
        emit_error(error, id=id)


class AioAgent:
    """Drives the asyncio client."""

    def __init__(self) -> None:
        self.client: aio.Client
        self.subscriptions: dict[str, Union[aio.Subscription, aio.Watch, aio.PresenceWatch]] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self.tokens = Tokens()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            command = json.loads(await loop.run_in_executor(None, sys.stdin.readline) or '{"op": "quit"}')
            if command["op"] == "quit":
                break
            await self.handle(command)
        if hasattr(self, "client"):
            await self.client.close()
        await asyncio.gather(*self.tasks)

    async def handle(self, command: Message) -> None:
        op, id = command["op"], command.get("id", "")
        _caller_token.set(command.get("token"))
        if op == "connect":
            self.tokens.url = command.get("token_url")
            self.client = aio.Client(command["targets"], **client_options(command, self.token))
            self.publisher = self.client.publisher()
            emit("connected", language="python", features=[])
        elif op == "tokens":
            self.tokens.remaining = command["tokens"]
        elif op in UNARY_OPS:
            self.tasks.append(asyncio.create_task(self.run_command(command)))
        elif op == "publish_pipelined":
            try:
                emit_when_done(command, await self.publisher.publish(parse_frame(command)))
            except FanfareError as error:
                emit_error(error, id=id)
        elif op in ("subscribe", "watch", "watch_presence"):
            subscription = start_subscription(self.client, command)
            self.subscriptions[id] = subscription
            self.tasks.append(asyncio.create_task(self.emit_events(id, subscription)))
        elif op == "work":
            worker = self.client.work(command["channel"], command["group"], partial(self.handle_task, command))
            self.tasks.append(asyncio.create_task(self.emit_worker_error(id, worker)))
        elif op == "close":
            closed = asyncio.create_task(self.client.close())
            await asyncio.wait((closed,))
            emit_outcome(command, closed.result)
        elif op == "unsubscribe":
            self.subscriptions[id].close()
        else:
            emit("error", id=id, code="UNIMPLEMENTED", reason="")

    async def token(self, refresh: bool) -> str:
        return await asyncio.to_thread(self.tokens.get, refresh) if self.tokens.url else self.tokens.get(refresh)

    async def handle_task(self, command: Message, task: Task) -> None:
        emit_task(command["id"], task)
        await asyncio.sleep(command.get("handler_ms", 0) / 1000)

    async def emit_worker_error(self, id: str, worker: aio.Worker) -> None:
        try:
            await worker.wait()
        except FanfareError as error:
            emit_error(error, id=id)

    async def run_command(self, command: Message) -> None:
        try:
            emit_result(command, await call_client(self.client, command))
        except FanfareError as error:
            emit_error(error, id=command["id"])

    async def emit_events(self, id: str, subscription: Union[aio.Subscription, aio.Watch, aio.PresenceWatch]) -> None:
        try:
            async for event in subscription:
                emit_event(id, event)
        except FanfareError as error:
            emit_error(error, id=id)
        else:
            emit("ended", id=id)


def emit_event(id: str, event: Union[Event, MapUpdate, PresenceUpdate]) -> None:
    if isinstance(event, MapUpdate):
        entries = {e.scope: {**encode_frame(e), "stream_epoch": str(e.stream_epoch)} for e in event.entries.values()}
        emit("map", id=id, entries=entries, changed=event.changed, removed=event.removed, live=event.live)
    elif isinstance(event, PresenceUpdate):
        emit("presence", id=id, **dataclasses.asdict(event))
    elif isinstance(event, Frame):
        emit("frame", id=id, **encode_frame(event))
    elif isinstance(event, Subscribed):
        emit(
            "subscribed",
            id=id,
            head=format_position(event.head),
            oldest=str(event.oldest),
            resume_after=format_position(event.resume_after),
            resumed=event.resumed,
            trimmed=event.trimmed,
            closed=event.closed,
            sealed=event.sealed,
        )
    elif isinstance(event, CaughtUp):
        emit("caught_up", id=id, position=format_position(event.position))
    elif isinstance(event, Gap):
        emit(
            "gap",
            id=id,
            reason=event.reason.name,
            requested=format_position(event.requested),
            oldest=str(event.oldest),
            head=format_position(event.head),
            resume_after=format_position(event.resume_after),
        )
    elif isinstance(event, Status):
        emit("status", id=id, listening=event.listening)
    elif isinstance(event, Closed):
        emit("closed", id=id, last=format_position(event.last), sealed=event.sealed)
    elif isinstance(event, Interrupted):
        logging.info("%s: %s; retrying in %.2f s", id, event.error, event.retry_in)
        emit("interrupted", id=id, revoked=event.error.revoked)


def handle_task(command: Message, task: Task) -> None:
    emit_task(command["id"], task)
    time.sleep(command.get("handler_ms", 0) / 1000)


def emit_task(id: str, task: Task) -> None:
    emit("task", id=id, payload=base64.b64encode(task.payload).decode())


def format_position(position: Optional[Position]) -> Optional[str]:
    return None if position is None else str(position)


def start_subscription(client: Union[Client, aio.Client], command: Message) -> Any:
    """Returns the subscription or watch that a command describes."""
    if command["op"] == "watch":
        return client.watch(command["channel"], command["prefix"])
    join = Member(**command["join"]) if command.get("join") else None
    if command["op"] == "watch_presence":
        return client.watch_presence(command["channel"], command["scope"], join=join)
    return client.subscribe(command["channel"], command["scope"], parse_start(command["start"]), join=join)


def call_client(client: Union[Client, aio.Client], command: Message) -> Any:
    """Calls the client method named by a command. For the asyncio client, the result is an awaitable."""
    if command["op"] == "publish":
        timeout = command["timeout_ms"] / 1000 if "timeout_ms" in command else None
        return client.publish(**vars(parse_frame(command)), timeout=timeout)
    if command["op"] == "publish_batch":
        return client.publish_batch(map(parse_frame, command["frames"]))
    if command["op"] == "enqueue":
        keys = {"idempotency_key": command["idempotency_key"] or None, "unique_key": command["unique_key"]}
        return client.enqueue(command["channel"], command["group"], base64.b64decode(command["payload"]), **keys)
    arguments = {name: command[name] for name in ("channel", "scope", "after", "limit", "subject") if name in command}
    return getattr(client, command["op"])(**arguments)


def emit_result(
    command: Message, result: Union[Published, list[Any], Position, StreamState, Page, Enqueued, datetime, None]
) -> None:
    id = command["id"]
    if result is None:
        emit("result", id=id)
    elif isinstance(result, Published):
        emit("published", id=id, **encode_published(result))
    elif isinstance(result, list) and command["op"] == "get_presence":
        emit("result", id=id, members=[dataclasses.asdict(member) for member in result])
    elif isinstance(result, list):
        emit("published_batch", id=id, results=[encode_published(published) for published in result])
    elif isinstance(result, Enqueued):
        emit("result", id=id, task_id=str(result.task_id), duplicate=result.duplicate)
    elif isinstance(result, datetime):
        emit("result", id=id, until=int(result.timestamp()))
    elif isinstance(result, Position):
        emit("result", id=id, last=str(result))
    else:
        fields = encode_page(result) if isinstance(result, Page) else {"oldest": str(result.oldest)}
        emit("result", id=id, head=str(result.head), closed=result.closed, sealed=result.sealed, **fields)


def encode_page(page: Page) -> Message:
    return {
        "frames": [encode_frame(frame) for frame in page.frames],
        "gap": page.gap.reason.name if page.gap else "",
        "trimmed": page.trimmed,
        "next": str(page.next),
    }


def encode_frame(frame: Frame) -> Message:
    return {
        "position": format_position(frame.position),
        "payload": base64.b64encode(frame.payload).decode(),
        "content_type": frame.content_type,
        "event_type": frame.event_type,
        "headers": dict(frame.headers),
        "ephemeral": frame.ephemeral,
    }


def encode_published(result: Published) -> Message:
    return {"position": format_position(result.position), "duplicate": result.duplicate}


def parse_frame(command: Message) -> FrameInput:
    expected = command.get("expected_sequence")
    return FrameInput(
        channel=command["channel"],
        scope=command["scope"],
        payload=base64.b64decode(command["payload"]),
        content_type=command.get("content_type", ""),
        event_type=command.get("event_type", ""),
        headers=command.get("headers") or {},
        idempotency_key=command.get("idempotency_key") or None,
        expected_sequence=None if expected is None else int(expected),
        ephemeral=command.get("ephemeral", False),
        seal=command.get("seal", False),
    )


def parse_start(command: Message) -> Start:
    if "after" in command:
        return Start.after(command["after"])
    if "last" in command:
        return Start.last(int(command["last"]))
    return Start.live() if command.get("live") else Start.oldest()


def main() -> None:
    logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="python agent: %(message)s")
    if sys.argv[1:] == ["asyncio"]:
        asyncio.run(run_asyncio_agent())
    else:
        Agent().run()


async def run_asyncio_agent() -> None:
    await AioAgent().run()


if __name__ == "__main__":
    main()
