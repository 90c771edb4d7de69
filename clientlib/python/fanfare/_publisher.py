"""The queue of an ordered publisher. This module does no I/O; subclasses send the batches."""

from __future__ import annotations

import abc
import contextvars
import copy
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple, Optional

import grpc

from ._pipeline import MAX_CALL_BYTES, MAX_CALL_FRAMES, Batch
from ._requests import publish_request
from ._retry import GENERATED_KEY_RETRY_SECONDS, logger
from .errors import OUTCOME_UNKNOWN, OutcomeUnknown, StoredError
from .frames import FrameInput, Published
from .v1 import fanfare_pb2 as pb

MAX_QUEUED_FRAMES = 10_000
MAX_QUEUED_BYTES = 16 << 20
# A batch ends at most this long after the client's timeout.
TIMEOUT_MARGIN_SECONDS = 2.0
# Limits the errors that a client keeps for a caller who never looks at them. Further ones are logged.
MAX_UNREPORTED_ERRORS = 100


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


def flush_waits(publishers: Iterable[PublisherBase], timeout: float) -> Iterator[tuple[list[Future[Published]], float]]:
    """Yields the publishers' last futures and the seconds to wait for them, for as long as the queues shrink.

    A plain flush could wait forever: the timeout may be infinite, and a signal handler's ``sys.exit``
    can interrupt any statement and leave a sender stuck.
    """
    publishers, before = list(publishers), None
    while futures := [last for publisher in publishers if (last := publisher._last_future) and not last.done()]:
        queued = sum(len(publisher._queue) for publisher in publishers)
        if before is not None and queued >= before:
            return
        before = queued
        yield futures, min(timeout, GENERATED_KEY_RETRY_SECONDS) + TIMEOUT_MARGIN_SECONDS


def is_orderly(block_error: Optional[BaseException]) -> bool:
    """Reports whether a block that ends with this error should flush. Ctrl-C and cancellation must not wait."""
    return block_error is None or isinstance(block_error, (Exception, SystemExit))


class Publishers:
    """A client's publishers that have unacknowledged frames, or an error that the application has not seen."""

    def __init__(self) -> None:
        self.active: set[PublisherBase] = set()
        self.unreported: dict[object, Exception] = {}

    def take_error(self) -> Optional[Exception]:
        """Returns an error if frames may be lost without the application's knowledge, and forgets those frames."""
        # Other threads may change the collections.
        active, errors = self.active.copy(), list(self.unreported.copy().values())
        self.active.clear()
        self.unreported.clear()
        if count := sum(len(publisher._queue) for publisher in active):
            message = f"gave up on {count} unacknowledged frames, which may be lost"
            return OutcomeUnknown(grpc.StatusCode.UNKNOWN, message, reason=OUTCOME_UNKNOWN)
        return errors[0] if errors else None


class PublisherBase(abc.ABC):
    """Keeps one batch in flight at a time, so that retries cannot reorder batches."""

    def __init__(self, publishers: Publishers) -> None:
        self._publishers = publishers
        self._key = object()  # identifies the publisher's error without keeping the publisher alive
        # Records that the application has seen the error, so that closing the client does not raise it.
        self._mark_reported = partial(publishers.unreported.pop, self._key, None)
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

    def _new_future(self) -> Future[Published]:
        return Future()

    def _is_full(self) -> bool:
        with self._lock:
            return len(self._queue) >= MAX_QUEUED_FRAMES or self._bytes >= MAX_QUEUED_BYTES

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            self._mark_reported()
            self._failure.raise_again()

    def _report_at_exit(self, status: object) -> None:
        """Raises the error that stopped the publisher, or only logs it if the exit status already reports a failure."""
        if self._queue:
            logger.warning("exiting with %d unacknowledged frames, which may be lost", len(self._queue))
        if not status:
            self._raise_if_failed()
        elif self._failure is not None:
            self._mark_reported()
            logger.warning("exiting after a publisher failed: %s", self._failure.error)

    def _enqueue(self, frame: FrameInput) -> Future[Published]:
        try:
            request, idempotent = publish_request(frame)
        except Exception as error:
            with self._lock:
                self._raise_if_failed()
                self._failure = StoredError(error)  # the frames already queued are still sent
            raise
        queued = _QueuedFrame(request.frame, request.ByteSize(), idempotent, self._new_future())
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
            self._publishers.active.add(self)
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
                self._publishers.active.discard(self)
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

    def _fail(self, error: Exception) -> None:
        if self not in self._publishers.active:
            pass  # take_error has already reported these frames
        elif len(self._publishers.unreported) < MAX_UNREPORTED_ERRORS:
            self._publishers.unreported[self._key] = error
        else:
            logger.warning("publisher failed: %s", error)
        self._failure = StoredError(error)

    def _finish(self, batch: Batch, error: Optional[Exception]) -> None:
        """Reports the results of a batch. If a frame failed, stops the publisher."""
        with self._lock:
            count = len(self._queue) if batch.failed else len(batch.frames)
            results = batch.results(count, error)
            self._ever_accepted |= not batch.failed
            if batch.failed:
                self._fail(next(result for result in results if isinstance(result, Exception)))
            finished = [self._queue.popleft() for _ in range(count)]
            self._bytes -= sum(queued.size for queued in finished)
        for queued, result in zip(finished, results, strict=True):
            # The future's callbacks must not change the context of later callbacks, or of the token callback.
            if isinstance(result, Exception):
                contextvars.copy_context().run(queued.result.set_exception, result)
            else:
                contextvars.copy_context().run(queued.result.set_result, result)
