"""Publishes a finite stream through a pipeline, in order and once, and then seals it.

It must be the stream's only writer. After a crash, run it again with the same arguments within
24 hours. See "Pipeline frames" in docs/guides/stubs.md.
"""

import argparse
import asyncio
import collections
import sys

from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc
from google.rpc import code_pb2

import common

MAX_IN_FLIGHT = 100  # frames


async def payloads(count, interval):
    """Yields each payload, and whether it is the last. Put your own source here.

    A run after a crash must yield the same payloads.
    """
    for number in range(1, count + 1):
        if number > 1:
            await asyncio.sleep(interval)
        yield f"frame {number}".encode(), number == count


class Publisher:
    """Keeps each frame until the server has confirmed it. Run send and confirm concurrently."""

    def __init__(self, stub):
        self.stub = stub
        self.retry = common.Retry()
        self.call = None
        self.unconfirmed = collections.deque()  # requests, oldest first
        self.changed = asyncio.Condition()  # signals each change of unconfirmed

    async def send(self, channel, scope, source):
        """Sends the source's payloads."""
        number = 0
        async for payload, last in source:
            number += 1
            frame = pb.FrameInput(channel=channel, scope=scope, payload=payload, content_type="text/plain", seal=last)
            frame.idempotency_key = f"frame-{number}"  # makes a resent frame a duplicate
            frame.expected_sequence = number - 1  # keeps the frame from overtaking a rejected one
            request = pb.PublishPipelineRequest(request_id=number, frame=frame)
            async with self.changed:
                while len(self.unconfirmed) >= MAX_IN_FLIGHT:
                    await self.changed.wait()
                self.unconfirmed.append(request)
                if self.call:
                    self.call.send(request)
                self.changed.notify_all()

    async def confirm(self):
        """Returns once the stream is sealed. After a temporary error, it resends on a new call."""
        while True:
            try:
                with common.Call(self.stub.PublishPipeline) as self.call:
                    for request in self.unconfirmed:
                        self.call.send(request)
                    return await self.read_responses()
            except common.CallError as error:
                if not self.retry.allows(error):
                    raise
                await self.retry.wait(error)

    async def read_responses(self):
        responses = {}  # by request ID
        while True:
            # A pipeline has no heartbeats, so silence is an error only with frames in flight.
            async with self.changed:
                await self.changed.wait_for(lambda: self.unconfirmed)
            # Only the oldest frame's error counts, because it makes the later frames fail too.
            oldest = self.unconfirmed[0]
            while oldest.request_id not in responses:
                response = await self.call.receive()
                responses[response.request_id] = response
            response = responses.pop(oldest.request_id)
            if response.HasField("error"):
                raise frame_error(oldest.request_id, response.error)
            self.retry.succeeded()
            if oldest.frame.seal:
                return
            async with self.changed:
                self.unconfirmed.popleft()
                self.changed.notify_all()


def frame_error(number, error):
    """Converts the Error in a response. A newer server can send a reason that the stubs lack."""
    names = {value: name.removeprefix("ERROR_REASON_") for name, value in pb.ErrorReason.items()}
    reason = names.get(error.reason, "UNSPECIFIED")
    message = f"frame {number} failed with {reason}: {error.message}"
    if reason == "EXPECTATION_FAILED" and error.position.sequence < number - 1:
        message += "; if a failover lost frames, run this command again; if the stream was closed, use a new scope"
    elif reason in ("EXPECTATION_FAILED", "KEY_CONFLICT", "STREAM_SEALED"):
        message += "; the stream has another writer, or had a run with other arguments; use a new scope"
    delay = error.retry_in.ToTimedelta().total_seconds() if error.HasField("retry_in") else None
    return common.CallError(code_pb2.Code.Name(error.code), message, reason, delay)


async def main(args):
    async with common.connect() as channel:
        publisher = Publisher(fanfare_pb2_grpc.FanfareServiceStub(channel))
        source = payloads(args.count, args.interval)
        await asyncio.gather(publisher.send(args.channel, args.scope, source), publisher.confirm())
    print(f"sealed the stream after frame {args.count}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("channel")
    parser.add_argument("scope")
    parser.add_argument("--count", type=int, default=100, metavar="N", help="number of frames (default: 100)")
    parser.add_argument("--interval", type=float, default=0, metavar="SECONDS", help="time between frames (default: 0)")
    args = parser.parse_args()
    if args.count < 1:
        parser.error("--count must be at least 1")
    try:
        asyncio.run(main(args))
    except (common.CallError, OSError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
