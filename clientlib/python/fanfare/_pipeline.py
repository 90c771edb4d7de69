"""Sends the batches of ordered publishers over shared PublishPipeline calls. This module does no I/O."""

from __future__ import annotations

import abc
import copy
import threading
import time
from collections.abc import Sequence
from typing import Any, Callable, Optional, Union

import grpc

from ._auth import Metadata
from ._requests import published_from_proto
from ._retry import after_ambiguous_attempt, is_ambiguous, retryable_without_effect
from .errors import OUTCOME_UNKNOWN, AttemptFailed, FanfareError, OutOfOrder, from_proto_error, outcome_unknown
from .frames import Published
from .v1 import fanfare_pb2 as pb

# A call takes new batches until it reaches one of these limits, and then ends after the last
# response. The time limit frees idle calls and lets the call's deadline serve as the timeout of
# its batches. The size limits are within the server's window, so a locked stream cannot block
# the call. They also give an oversized frame a call of its own to abort.
CALL_SECONDS = 1.0
MAX_CALL_FRAMES = 1000
MAX_CALL_BYTES = 1 << 20


class Batch:
    """The frames that a publisher has in flight, and their results across attempts."""

    def __init__(
        self, frames: Sequence[pb.FrameInput], size: int, idempotent: bool, ever_accepted: bool = False
    ) -> None:
        self.frames = frames
        self.size = size
        self.idempotent = idempotent
        self.ever_accepted = ever_accepted  # whether an earlier batch of the publisher succeeded
        self.unpublished = list(range(len(frames)))  # indexes into frames, as are the keys below
        # The current attempt's responses, and the error of its call if any are missing.
        self.responses: dict[int, pb.PublishPipelineResponse] = {}
        self.call_error: Optional[FanfareError] = None
        self._published: dict[int, Published] = {}
        self._maybe_stored: set[int] = set()
        self._final_error: Optional[FanfareError] = None
        self._resent = False
        self._resent_sequences: dict[tuple[str, str], int] = {}  # the highest of each stream
        self._out_of_order: dict[int, OutOfOrder] = {}

    @property
    def failed(self) -> bool:
        """Whether any frame has failed, once the retries have ended."""
        return bool(self.unpublished or self._out_of_order)

    def mark_maybe_stored(self) -> None:
        self._maybe_stored.update(self.unpublished)

    def finish_attempt(self) -> None:
        """Records the attempt's results. Raises `AttemptFailed` if the retry policy should take over."""
        errors: dict[int, FanfareError] = {}
        rejected_streams: set[tuple[str, str]] = set()
        unanswered_streams: set[tuple[str, str]] = set()
        overtaken = False
        for index in self.unpublished:
            response = self.responses.pop(index, None)
            stream = (self.frames[index].channel, self.frames[index].scope)
            if response is None:
                assert self.call_error is not None
                errors[index] = self.call_error
                unanswered_streams.add(stream)
                overtaken |= stream in rejected_streams and is_ambiguous(self.call_error)
            elif response.HasField("error"):
                errors[index] = from_proto_error(response.error)
                rejected_streams.add(stream)
            else:
                self._published[index] = published_from_proto(response.published)
                overtaken |= stream in rejected_streams or stream in unanswered_streams
                if self._resent:
                    self._check_order(index, stream)
        self._resent = True
        self.unpublished = list(errors)
        if not errors:
            return
        ambiguous = [index for index in errors if is_ambiguous(errors[index])]
        self._maybe_stored.update(ambiguous)
        error = errors[self.unpublished[0]]
        if error.code is grpc.StatusCode.ABORTED and not error.reason:
            # The server skipped the frame because another publisher's frame in the same message failed.
            error = FanfareError(grpc.StatusCode.RESOURCE_EXHAUSTED, error.message, retry_in=0.0)
        if overtaken:  # a retry would store a rejected frame after a later frame of its stream
            self._final_error = error
            return
        raise AttemptFailed(errors[ambiguous[0]] if ambiguous and retryable_without_effect(error) else error)

    def _check_order(self, index: int, stream: tuple[str, str]) -> None:
        """Detects that an earlier attempt stored this resent frame, but not a frame before it.

        Epochs are ignored, because they change when the database restarts.
        """
        position = self._published[index].position
        if position is None:
            return
        highest = self._resent_sequences.get(stream, 0)
        self._resent_sequences[stream] = max(highest, position.sequence)
        if self._published[index].duplicate and position.sequence < highest:
            self._out_of_order[index] = OutOfOrder(
                grpc.StatusCode.UNKNOWN,
                f"frame stored, possibly out of order, at position {position}; read the stream to check its order",
                reason=OUTCOME_UNKNOWN,
                position=position,
            )

    def results(self, count: int, error: Optional[Exception]) -> list[Union[Published, Exception]]:
        """Returns the results of the first ``count`` frames of the queue, given the error that ended the retries.

        Frames do not share an exception, because its traceback would grow with each `Future.result`.
        """
        results: dict[int, Union[Published, Exception]] = {**self._published, **self._out_of_order}
        error = error or self._final_error or next(iter(self._out_of_order.values()), None)
        if error is None:
            return [results[index] for index in range(count)]
        aborted = f"frame not published because an earlier frame failed: {error}"
        if self.unpublished:
            first = self.unpublished[0]
            if isinstance(error, FanfareError):
                results.update({index: outcome_unknown(error) for index in self._maybe_stored - results.keys()})
                error = after_ambiguous_attempt(error) if first in self._maybe_stored else error
            results[first] = error
        return [results.get(index) or FanfareError(grpc.StatusCode.ABORTED, aborted) for index in range(count)]


class Call:
    """The state of one PublishPipeline call. It is thread-safe."""

    def __init__(self, requests: Any) -> None:
        # An unbounded queue. Pass each item to take_request before sending it; None half-closes the call.
        self.requests = requests
        self.close_at = time.monotonic() + CALL_SECONDS
        self._lock = threading.Lock()  # guards the fields below
        self._closed = False
        self._frames = self._bytes = 0
        # The queued request. Later batches join it, because grpc's cost is mostly per message.
        self._unsent: Optional[pb.PublishPipelineRequest] = None
        # Maps the request ID of each unanswered frame to its batch, its index and the batch's callback.
        self._waiting: dict[int, tuple[Batch, int, Callable[[], None]]] = {}

    def add(self, batch: Batch, done: Callable[[], None]) -> bool:
        """Sends the batch's unpublished frames, unless the call is closed or full."""
        with self._lock:
            frames = self._frames + len(batch.unpublished)
            size = self._bytes + batch.size
            full = frames > MAX_CALL_FRAMES or size > MAX_CALL_BYTES or time.monotonic() > self.close_at
            if self._closed or (self._frames and full):
                return False
            for request_id, index in enumerate(batch.unpublished, self._frames):
                self._waiting[request_id] = (batch, index, done)
            more = (batch.frames[index] for index in batch.unpublished)
            if self._unsent is None:
                # Each publisher checks its own seal. The server would also count other publishers' failures.
                self._unsent = pb.PublishPipelineRequest(
                    request_id=self._frames, frame=next(more), allow_incomplete_seal=True
                )
                self.requests.put_nowait(self._unsent)
            self._unsent.more_frames.extend(more)
            self._frames, self._bytes = frames, size
            return True

    def take_request(self, request: Optional[pb.PublishPipelineRequest]) -> Optional[pb.PublishPipelineRequest]:
        """Stops adding frames to a request from the queue, and returns it."""
        with self._lock:
            self._unsent = None
        return request

    def close(self) -> None:
        """Half-closes the call."""
        with self._lock:
            self._closed = True
            self.requests.put_nowait(None)

    def handle_response(self, message: pb.PublishPipelineResponse) -> None:
        with self._lock:
            for response in (message, *message.more_responses):
                batch, index, done = self._waiting.pop(response.request_id)
                batch.responses[index] = response
                if len(batch.responses) == len(batch.unpublished):
                    done()

    def handle_end(self, error: Optional[FanfareError]) -> None:
        self.close()
        error = error or FanfareError(grpc.StatusCode.CANCELLED, "the call ended without a response")
        with self._lock:
            for batch, done in {batch: done for batch, _, done in self._waiting.values()}.items():
                batch.call_error = copy.copy(error)  # each publisher may raise it
                done()
            self._waiting.clear()


class PipelineBase(abc.ABC):
    """Lets all publishers on a connection share a call, so that they need few HTTP/2 streams and little quota.

    Calls may overlap without reordering frames, because a publisher has only one batch in flight.
    """

    _new_queue: Callable[[], Any]

    def __init__(self, rpc: Any) -> None:
        self._rpc = rpc
        self._lock = threading.Lock()  # guards _calls
        # The newest call and its options, for batches with and without keys, whose timeouts differ.
        self._calls: dict[bool, tuple[Call, object]] = {}

    @abc.abstractmethod
    def _start(self, call: Call, timeout: float, metadata: Metadata) -> None:
        """Runs the call in the background, and closes it at `Call.close_at`."""

    def _submit(self, batch: Batch, timeout: float, metadata: Metadata, done: Callable[[], None]) -> None:
        """Starts an attempt, and calls ``done`` when it has ended."""
        options = (round(timeout, 1), metadata)
        with self._lock:
            call, call_options = self._calls.get(batch.idempotent, (None, None))
            if call is not None:
                if call_options == options and call.add(batch, done):
                    return
                call.close()
            call = Call(self._new_queue())
            call.add(batch, done)
            self._start(call, timeout + CALL_SECONDS, metadata)
            self._calls[batch.idempotent] = (call, options)
