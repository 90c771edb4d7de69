"""The queue of an ordered publisher. This module does no I/O; subclasses send the batches."""

from __future__ import annotations

import abc
import contextvars
import copy
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from typing import NamedTuple, Optional

from ._pipeline import MAX_CALL_BYTES, MAX_CALL_FRAMES, Batch
from ._requests import publish_request
from ._retry import logger
from .errors import StoredError
from .frames import FrameInput, Published
from .v1 import fanfare_pb2 as pb

MAX_QUEUED_FRAMES = 10_000
MAX_QUEUED_BYTES = 16 << 20
# A batch ends at most this long after the client's timeout.
TIMEOUT_MARGIN_SECONDS = 2.0


class _QueuedFrame(NamedTuple):
    frame: pb.FrameInput
    size: int
    idempotent: bool
    result: Future[Published]


def copy_frame(frame: FrameInput) -> FrameInput:
    """Copies the parts of a frame that another task could change while its publish waits for room.

    Invalid values stay as they are, so that the frame fails only after earlier frames are queued.
    """
    if not isinstance(frame, FrameInput):
        return frame
    copied = copy.copy(frame)  # dataclasses.replace would fail for a subclass with its own constructor
    if isinstance(frame.payload, (bytearray, memoryview)):
        object.__setattr__(copied, "payload", bytes(frame.payload))
    if isinstance(frame.headers, Mapping):
        object.__setattr__(copied, "headers", dict(frame.headers))
    return copied


class PublisherBase(abc.ABC):
    """Keeps one batch in flight at a time, so that retries cannot reorder batches."""

    def __init__(self, active: set[PublisherBase]) -> None:
        self._active = active  # the client's publishers that are sending
        self._lock = threading.Lock()  # guards the fields below
        # The unacknowledged frames, starting with the batch in flight.
        self._queue: deque[_QueuedFrame] = deque()
        self._bytes = 0
        self._sending = False
        self._ever_accepted = False
        self._last_future: Optional[Future[Published]] = None
        self._failure: Optional[StoredError] = None

    @abc.abstractmethod
    def _start_sender(self) -> None:
        """Starts sending batches in the background until `_next_batch` returns None."""

    def _restart_sender(self) -> None:
        """Starts a sender although one may be running. Only one of them may send at a time."""
        self._start_sender()

    def _is_full(self) -> bool:
        with self._lock:
            return len(self._queue) >= MAX_QUEUED_FRAMES or self._bytes >= MAX_QUEUED_BYTES

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            self._failure.raise_again()

    def _waits_at_exit(self, status: object, timeout: float) -> Iterator[tuple[Future[Published], float]]:
        """Yields the last frame's future and the seconds to wait for it, for as long as the queue shrinks.

        A signal handler's ``sys.exit`` can interrupt any statement and leave the sender stuck,
        so a flush could wait forever. The error that stopped the publisher is raised, or only
        logged if the exit status already reports a failure.
        """
        last, queued = self._last_future, None
        while last is not None and not last.done():
            if len(self._queue) == queued:
                logger.warning("exiting with %d unacknowledged frames, which may be lost", queued)
                break
            queued = len(self._queue)
            yield last, min(timeout + TIMEOUT_MARGIN_SECONDS, threading.TIMEOUT_MAX)
        if not status:
            self._raise_if_failed()
        elif self._failure is not None:
            logger.warning("exiting after a publisher failed: %s", self._failure.error)

    def _enqueue(self, frame: FrameInput) -> Future[Published]:
        try:
            request, idempotent = publish_request(frame)
        except Exception as error:
            with self._lock:
                self._raise_if_failed()
                self._failure = StoredError(error)  # the frames already queued are still sent
            raise
        queued = _QueuedFrame(request.frame, request.ByteSize(), idempotent, Future())
        queued.result.set_running_or_notify_cancel()  # a queued frame cannot be canceled
        try:
            self._append(queued)
        except BaseException as error:
            # A signal handler or gevent may have raised after the frame was queued, but before a sender started.
            if self._failure is None or error is not self._failure.error:
                self._restart_sender()
            raise
        return queued.result

    def _append(self, queued: _QueuedFrame) -> None:
        with self._lock:
            self._raise_if_failed()
            self._queue.append(queued)
            self._bytes += queued.size
            self._last_future = queued.result
            was_sending, self._sending = self._sending, True
            self._active.add(self)
        if not was_sending:
            self._start_sender()

    def _next_batch(self) -> Optional[Batch]:
        """Returns the frames at the front of the queue that can be sent together.

        A batch is not atomic. A sealing frame therefore waits for the results of earlier frames,
        and a frame that can conflict (it has an expectation or the caller's own key) ends its
        batch. Frames with and without idempotency keys go in separate batches, because a frame
        without a key makes its batch unsafe to retry.
        """
        with self._lock:
            if not self._queue:
                self._sending = False
                self._active.discard(self)
                return None
            frames: list[pb.FrameInput] = []
            idempotent = self._queue[0].idempotent
            size = 0
            for queued in self._queue:
                full = len(frames) == MAX_CALL_FRAMES or size + queued.size > MAX_CALL_BYTES
                if frames and (full or queued.frame.seal or queued.idempotent != idempotent):
                    break
                frames.append(queued.frame)
                size += queued.size
                has_own_key = queued.idempotent and not queued.frame.generated_key
                if has_own_key or queued.frame.HasField("expected_sequence"):
                    break
            return Batch(frames, size, idempotent, self._ever_accepted)

    def _finish(self, batch: Batch, error: Optional[Exception]) -> None:
        """Reports the results of a batch. If a frame failed, stops the publisher."""
        with self._lock:
            count = len(self._queue) if batch.failed else len(batch.frames)
            finished = [self._queue.popleft() for _ in range(count)]
            self._bytes -= sum(queued.size for queued in finished)
            results = batch.results(count, error)
            self._ever_accepted |= not batch.failed
            if batch.failed:
                self._failure = StoredError(next(result for result in results if isinstance(result, Exception)))
        for queued, result in zip(finished, results):
            # The future's callbacks must not change the context of later callbacks, or of the token callback.
            if isinstance(result, Exception):
                contextvars.copy_context().run(queued.result.set_exception, result)
            else:
                contextvars.copy_context().run(queued.result.set_result, result)
