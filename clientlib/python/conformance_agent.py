"""The conformance agent; see ../conformance/README.md for its JSON lines protocol.

It uses only the client's public API. Pass "asyncio" to test fanfare.aio.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable, Optional

from fanfare import (
    CaughtUp,
    Client,
    Closed,
    Event,
    FanfareError,
    Frame,
    FrameInput,
    Gap,
    Interrupted,
    Position,
    Published,
    Start,
    Status,
    Subscribed,
    Subscription,
    aio,
)

Message = dict[str, Any]

_output_lock = threading.Lock()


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

    def get(self, refresh: bool) -> str:
        """Returns the current token, advancing to the next on refresh."""
        if refresh and len(self.remaining) > 1:
            self.remaining.pop(0)
        return self.remaining[0]


class Agent:
    """Drives the threaded client."""

    def __init__(self) -> None:
        self.client: Client
        self.subscriptions: dict[str, Subscription] = {}
        self.readers: dict[str, threading.Thread] = {}
        self.tokens = Tokens()
        # One thread, so that frames keep the order of their commands.
        self.publisher = ThreadPoolExecutor(1)

    def run(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if command["op"] == "quit":
                break
            self.handle(command)
        self.quit()

    def handle(self, command: Message) -> None:
        op, id = command["op"], command.get("id", "")
        if op == "connect":
            self.client = Client(command["targets"], token=self.tokens.get if command.get("tokens") else None)
            emit("connected", language="python", features=[])
        elif op == "tokens":
            self.tokens.remaining = command["tokens"]
        elif op in ("publish", "publish_batch"):
            self.publisher.submit(run_command, command, lambda: self.publish(command))
        elif op == "subscribe":
            subscription = self.client.subscribe(command["channel"], command["scope"], parse_start(command["start"]))
            reader = threading.Thread(target=emit_events, args=(id, subscription))
            self.subscriptions[id], self.readers[id] = subscription, reader
            reader.start()
        elif op == "unsubscribe":
            self.subscriptions[id].close()  # the reader thread emits "ended"
        else:
            emit("error", id=id, code="UNIMPLEMENTED", reason="")

    def publish(self, command: Message) -> None:
        if command["op"] == "publish":
            emit_published(command, self.client.publish(**vars(parse_frame(command))))
        else:
            emit_published_batch(command, self.client.publish_batch(map(parse_frame, command["frames"])))

    def quit(self) -> None:
        self.publisher.shutdown()
        if hasattr(self, "client"):
            self.client.close()
        for reader in self.readers.values():
            reader.join()


def run_command(command: Message, work: Callable[[], None]) -> None:
    """Runs a command and emits an error event if it fails."""
    try:
        work()
    except FanfareError as error:
        emit_error(error, id=command["id"])
    except Exception:
        logging.exception("%s", command["op"])
        emit("error", id=command["id"], code="INTERNAL", reason="")


def emit_events(id: str, subscription: Subscription) -> None:
    try:
        for event in subscription:
            emit_event(id, event)
    except FanfareError as error:
        emit_error(error, id=id)
    else:
        emit("ended", id=id)


class AioAgent:
    """Drives the asyncio client."""

    def __init__(self) -> None:
        self.client: aio.Client
        self.subscriptions: dict[str, aio.Subscription] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self.tokens = Tokens()
        # asyncio.Lock is FIFO, so frames keep the order of their commands.
        self.publish_lock = asyncio.Lock()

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
        if op == "connect":
            self.client = aio.Client(command["targets"], token=self.token if command.get("tokens") else None)
            emit("connected", language="python", features=[])
        elif op == "tokens":
            self.tokens.remaining = command["tokens"]
        elif op in ("publish", "publish_batch"):
            self.tasks.append(asyncio.create_task(self.publish(command)))
        elif op == "subscribe":
            subscription = self.client.subscribe(command["channel"], command["scope"], parse_start(command["start"]))
            self.subscriptions[id] = subscription
            self.tasks.append(asyncio.create_task(self.emit_events(id, subscription)))
        elif op == "unsubscribe":
            self.subscriptions[id].close()
        else:
            emit("error", id=id, code="UNIMPLEMENTED", reason="")

    async def token(self, refresh: bool) -> str:
        return self.tokens.get(refresh)

    async def publish(self, command: Message) -> None:
        try:
            async with self.publish_lock:
                if command["op"] == "publish":
                    emit_published(command, await self.client.publish(**vars(parse_frame(command))))
                else:
                    emit_published_batch(command, await self.client.publish_batch(map(parse_frame, command["frames"])))
        except FanfareError as error:
            emit_error(error, id=command["id"])

    async def emit_events(self, id: str, subscription: aio.Subscription) -> None:
        try:
            async for event in subscription:
                emit_event(id, event)
        except FanfareError as error:
            emit_error(error, id=id)
        else:
            emit("ended", id=id)


def emit_event(id: str, event: Event) -> None:
    if isinstance(event, Frame):
        emit(
            "frame",
            id=id,
            position=format_position(event.position),
            payload=base64.b64encode(event.payload).decode(),
            content_type=event.content_type,
            event_type=event.event_type,
            headers=dict(event.headers),
            ephemeral=event.ephemeral,
        )
    elif isinstance(event, Subscribed):
        emit(
            "subscribed",
            id=id,
            head=format_position(event.head),
            oldest=str(event.oldest),
            resume_after=format_position(event.resume_after),
            resumed=event.resumed,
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
        emit("closed", id=id, last=format_position(event.last))
    elif isinstance(event, Interrupted):
        logging.info("%s: %s; retrying in %.2f s", id, event.error, event.retry_in)
        emit("interrupted", id=id)


def format_position(position: Optional[Position]) -> Optional[str]:
    return None if position is None else str(position)


def emit_published(command: Message, result: Published) -> None:
    emit("published", id=command["id"], **encode_result(result))


def emit_published_batch(command: Message, results: list[Published]) -> None:
    emit("published_batch", id=command["id"], results=[encode_result(result) for result in results])


def encode_result(result: Published) -> Message:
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
