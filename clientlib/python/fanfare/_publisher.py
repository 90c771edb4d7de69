"""The queue of an ordered publisher. This module does no I/O; subclasses send the batches."""

from __future__ import annotations

import abc
import itertools
import threading
from collections import deque
from concurrent.futures import Future
from typing import NamedTuple, Optional

import grpc

from ._requests import batch_from_proto, publish_request
from .errors import FanfareError
from .frames import FrameInput, Published
from .v1 import fanfare_pb2 as pb

MAX_BATCH_FRAMES = 1000
MAX_BATCH_BYTES = 1 << 20
MAX_QUEUED_FRAMES = 10_000
MAX_QUEUED_BYTES = 16 << 20

# If a batch fails with one of these codes, none of its frames were stored, and the cause
# may be just one of the frames.
_FRAME_ERROR_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.PERMISSION_DENIED,
)


class _QueuedFrame(NamedTuple):
    frame: pb.FrameInput
    size: int
    idempotent: bool
    result: Future[Published]


class PublisherBase(abc.ABC):
    """Keeps one batch in flight at a time, so that retries cannot reorder frames."""

    def __init__(self) -> None:
        self._batch_limit = MAX_BATCH_FRAMES  # used only by the background sender, so it needs no lock
        self._lock = threading.Lock()  # guards the fields below
        # The unacknowledged frames, starting with the batch in flight.
        self._queue: deque[_QueuedFrame] = deque()
        self._bytes = 0
        self._sending = False
        self._last_future: Optional[Future[Published]] = None
        self._failure: Optional[Exception] = None

    @abc.abstractmethod
    def _start_sender(self) -> None:
        """Starts sending batches in the background until `_next_batch` returns None."""

    def _is_full(self) -> bool:
        with self._lock:
            return len(self._queue) >= MAX_QUEUED_FRAMES or self._bytes >= MAX_QUEUED_BYTES

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _enqueue(self, frame: FrameInput) -> Future[Published]:
        request, idempotent = publish_request(frame)
        queued = _QueuedFrame(request.frame, request.ByteSize(), idempotent, Future())
        queued.result.set_running_or_notify_cancel()  # a queued frame cannot be canceled
        with self._lock:
            self._raise_if_failed()
            self._queue.append(queued)
            self._bytes += queued.size
            self._last_future = queued.result
            was_sending, self._sending = self._sending, True
        if not was_sending:
            self._start_sender()
        return queued.result

    def _next_batch(self) -> Optional[tuple[pb.PublishBatchRequest, bool]]:
        """Returns the next request and whether it is idempotent.

        Frames with and without idempotency keys go in separate batches, for two reasons.
        A durable frame without a key would make the whole batch unsafe to retry. And if a
        batch's durable frames were already published, the server skips its ephemeral frames.
        """
        with self._lock:
            if not self._queue:
                self._sending = False
                return None
            request, idempotent, size = pb.PublishBatchRequest(), self._queue[0].idempotent, 0
            for queued in itertools.islice(self._queue, self._batch_limit):
                size += queued.size
                if request.frames and (size > MAX_BATCH_BYTES or queued.idempotent != idempotent):
                    break
                request.frames.append(queued.frame)
            return request, idempotent

    def _handle_response(self, response: pb.PublishBatchResponse) -> None:
        self._batch_limit = min(2 * self._batch_limit, MAX_BATCH_FRAMES)
        for published in batch_from_proto(response):
            with self._lock:
                queued = self._queue.popleft()
                self._bytes -= queued.size
            queued.result.set_result(published)

    def _handle_error(self, request: pb.PublishBatchRequest, error: Exception) -> None:
        sent = len(request.frames)
        if sent > 1 and isinstance(error, FanfareError) and error.code in _FRAME_ERROR_CODES:
            # Retry with half as many frames, until the rejected frame is sent alone. The
            # server also rejects a batch that contains both duplicates and new frames, and
            # halving the batch separates them.
            self._batch_limit = sent // 2
            return
        with self._lock:
            self._failure = error
            failed, self._queue, self._bytes = self._queue, deque(), 0
        message = f"frame not published because an earlier frame failed: {error}"
        unsent_error = FanfareError(grpc.StatusCode.ABORTED, message)
        for index, queued in enumerate(failed):
            queued.result.set_exception(error if index < sent else unsent_error)
