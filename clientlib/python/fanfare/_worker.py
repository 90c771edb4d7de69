"""I/O-free worker logic, shared by the threaded and asyncio clients."""

from __future__ import annotations

import abc
import inspect
import itertools
import logging
import math
import time
import traceback
from dataclasses import dataclass
from typing import Any, Callable, Optional

from ._base import ClientBase
from ._requests import complete_request, extend_request, fail_request, task_from_proto
from ._resumption import BACKOFF_RESET_SECONDS
from ._retry import Backoff, logger
from .errors import FanfareError, StoredError, from_proto_error, is_permanent
from .tasks import PermanentFailure, RetryAfter, Task
from .v1 import fanfare_pb2 as pb
from .v1 import task_pb2

# The server's limit on unused credits. Each credit lets the server send one task.
MAX_CONCURRENCY = 10_000

# How long the worker waits for a canceled handler to exit.
ABANDON_SECONDS = 10.0

# The longest reconnect delay of a worker with unconfirmed results. After a database outage,
# servers wait only 15 s for them.
MAX_RESULT_DELAY_SECONDS = 2.0

# How many tasks a worker may hold beyond its concurrency. This bounds the unconfirmed results
# if a server hands out tasks but cannot store results.
MAX_EXTRA_LEASES = 1000

# How late a timer may fire in a process that is running normally.
MAX_TIMER_LAG_SECONDS = 0.1

# Limits the warnings of an outage, in which every claim and every task update fails once a second.
RETRY_WARNING_SECONDS = 30.0

# Queues a request on a Work call. None closes the worker's side of the call.
Send = Callable[[Optional[task_pb2.WorkRequest]], None]


@dataclass(eq=False)
class Lease:
    """A claimed task, tracked until the server confirms its result. Times are monotonic."""

    task: Task
    expires_at: float
    # When to send the next request. That request reports the task's result if there is one,
    # and otherwise extends the lease.
    send_at: float
    # When to cancel the handler or, once it is canceled, when to abandon it.
    handler_deadline: float
    # True once the worker has logged that the lease expired.
    expired: bool = False
    result: Optional[task_pb2.WorkRequest] = None
    # The ID of the unanswered request on the current call, or 0.
    request_id: int = 0
    sent_at: float = 0.0


class WorkerBase(abc.ABC):
    """Tracks a worker's leases, handlers and credits across reconnects.

    A subclass reports events through the ``_handle`` methods and then calls `_step`, all
    from one thread. The subclass's reconnect loop calls `_retry_delay`, possibly from
    another thread.
    """

    # The likely reason why the worker could not run for a while.
    _STALL_CAUSE = "the process was paused, or a handler held the global interpreter lock"

    def __init__(
        self,
        client: ClientBase[Any],
        start: task_pb2.WorkStart,
        concurrency: int,
        handler_timeout: Optional[float],
        stop_timeout: float,
    ) -> None:
        if not isinstance(concurrency, int) or not 1 <= concurrency <= MAX_CONCURRENCY:
            raise ValueError(f"concurrency must be an int from 1 to {MAX_CONCURRENCY}, got {concurrency!r}")
        if handler_timeout is not None and not handler_timeout > 0:
            raise ValueError(f"handler_timeout must be positive or None, got {handler_timeout}")
        if not stop_timeout >= 0:
            raise ValueError(f"stop_timeout must not be negative, got {stop_timeout}")
        self._start_request = task_pb2.WorkRequest(start=start)
        self._name = f"worker for channel {start.channel!r}, group {start.group!r}"
        self._concurrency = concurrency
        self._handler_timeout = handler_timeout or math.inf
        self._stop_timeout = stop_timeout
        self._release_timeout = client._attempt_timeout
        self._auth = client._new_auth_state()
        self._targets = client._targets
        self._route = client._new_route()
        self._route.reading = True  # even while all handlers are busy
        self._backoff = Backoff(*client._backoff)
        self._leases: set[Lease] = set()
        # The leases whose handlers are still running. A canceled handler counts toward
        # the concurrency limit until it exits or is abandoned, even after its lease is
        # removed from _leases.
        self._running: set[Lease] = set()
        # The leases whose handlers were abandoned and have not exited yet.
        self._abandoned: set[Lease] = set()
        self._lease_seconds = 0.0
        self._stopping = False
        self._closed = False
        # Deadlines of a graceful stop. At _cancel_at, the worker cancels the remaining
        # handlers. At _exit_at, it exits even if tasks are unfinished.
        self._cancel_at = math.inf
        self._exit_at = math.inf
        self._failure: Optional[StoredError] = None
        self._request_ids = itertools.count(1)
        self._retry_warned_at: dict[str, float] = {}  # by error reason
        self._failed_calls = 0  # since the last call that lasted
        # The state of the current call.
        self._send: Optional[Send] = None
        self._credits = 0
        self._unanswered: dict[int, Lease] = {}

    @abc.abstractmethod
    def _start_handler(self, lease: Lease) -> None:
        """Runs the handler in the background and calls `_handle_handler_exit` when the handler ends."""

    def _cancel_handler(self, lease: Lease) -> None:
        lease.task.cancel_event.set()
        lease.handler_deadline = time.monotonic() + ABANDON_SECONDS

    def _abandon_handler(self, lease: Lease) -> None:
        logger.error("%s: abandoned the handler of task %d, which ignored cancellation", self._name, lease.task.id)
        self._running.remove(lease)
        self._abandoned.add(lease)

    def _handle_stop(self) -> None:
        if not self._stopping:
            self._stopping = True
            self._cancel_at = time.monotonic() + self._stop_timeout
            self._exit_at = self._cancel_at + self._release_timeout

    def _handle_close(self, failure: Optional[Exception] = None) -> None:
        if not self._closed:
            self._closed = True
            if failure is not None:
                self._failure = StoredError(failure)
                # A program that runs the worker in the background may never call wait.
                logger.error("%s: stopped and will not reconnect: %s", self._name, failure)

    def _handle_disconnect(self) -> None:
        self._send = None
        self._credits = 0
        self._unanswered.clear()
        for lease in self._leases:
            lease.request_id = 0

    def _handle_response(self, response: task_pb2.WorkResponse, send: Send) -> None:
        kind = response.WhichOneof("item")
        if kind == "started":
            self._send = send
            self._lease_seconds = response.started.lease.ToNanoseconds() / 1e9
        elif kind == "claim":
            self._handle_claim(task_from_proto(response.claim))
        elif kind == "result":
            self._handle_result(response.result)
        elif kind == "error":
            level = self._log_level(from_proto_error(response.error))
            logger.log(level, "%s: claim failed: %s", self._name, response.error.message)

    def _log_level(self, error: FanfareError) -> int:
        """Returns the level for a failed request. A transient error that repeats is rarely a warning."""
        if is_permanent(error):
            return logging.WARNING
        if time.monotonic() - self._retry_warned_at.get(error.reason, -math.inf) < RETRY_WARNING_SECONDS:
            return logging.DEBUG
        self._retry_warned_at[error.reason] = time.monotonic()
        return logging.WARNING

    def _handle_claim(self, task: Task) -> None:
        now = time.monotonic()
        lease = Lease(
            task,
            expires_at=now + self._lease_seconds,
            send_at=now + self._lease_seconds / 3,
            handler_deadline=now + self._handler_timeout,
        )
        self._credits -= 1
        self._leases.add(lease)
        if self._stopping or self._closed:
            _release(lease)
        else:
            self._running.add(lease)
            self._start_handler(lease)

    def _handle_result(self, result: task_pb2.WorkResult) -> None:
        lease = self._unanswered.pop(result.request_id, None)
        if lease is None or lease.request_id != result.request_id:
            # Ignore the response to a lease extension that was superseded by a request to
            # complete or fail the task.
            return
        lease.request_id = 0
        now = time.monotonic()
        if result.error.reason in (pb.ERROR_REASON_TASK_NOT_OPEN, pb.ERROR_REASON_TASK_NOT_FOUND):
            # While the lease is valid, this is expected if the handler called the SQL function
            # complete_task, or if the worker resent a result that the server had already applied.
            failed = lease.result is not None and lease.result.HasField("fail")
            if not (self._check_expiry(lease, now) or failed or result.state == task_pb2.TASK_STATE_COMPLETED):
                self._log_lost_lease(lease, result.error.message)
            self._drop_lease(lease)
        elif result.HasField("error"):
            error = from_proto_error(result.error)
            message = "%s: update of task %d failed: %s"
            logger.log(self._log_level(error), message, self._name, lease.task.id, result.error.message)
            lease.send_at = now + (1.0 if lease.expired else min(1.0, self._lease_seconds / 10))
            if lease.result is not None and is_permanent(error):
                self._drop_lease(lease)
        elif lease.result is not None:
            self._drop_lease(lease)
        else:
            lease.expires_at = lease.sent_at + self._lease_seconds
            lease.send_at = lease.sent_at + self._lease_seconds / 3

    def _handle_handler_exit(self, lease: Lease, error: Optional[BaseException]) -> None:
        self._running.discard(lease)
        self._abandoned.discard(lease)
        task = lease.task
        if task.canceled:
            return  # report no result, because a canceled handler may not have finished its work
        if error is None:
            _set_result(lease, task_pb2.WorkRequest(complete=complete_request(task.id, task.lease_token)))
        else:
            self._fail(lease, error)

    def _fail(self, lease: Lease, error: BaseException) -> None:
        task = lease.task
        retry_after = error.seconds if isinstance(error, RetryAfter) else None
        if retry_after is None or task.attempt >= task.max_attempts:
            message = "%s: task %d failed (attempt %d of %d)"
            logger.warning(message, self._name, task.id, task.attempt, task.max_attempts, exc_info=error)
        text = "".join(traceback.format_exception_only(type(error), error)).strip()
        request = fail_request(task.id, task.lease_token, text, retry_after, isinstance(error, PermanentFailure))
        _set_result(lease, task_pb2.WorkRequest(fail=request))

    def _check_expiry(self, lease: Lease, now: float) -> bool:
        """Reports whether the lease has expired. The first time, it logs the likely cause."""
        if now >= lease.expires_at and not lease.expired:
            lease.expired = True
            # _step is due at the expiry, so it is late only if the worker could not run.
            if now - lease.expires_at > MAX_TIMER_LAG_SECONDS:
                cause = self._STALL_CAUSE
            else:
                cause = "the server or its database was unreachable or slow"
            self._log_lost_lease(lease, f"the {self._lease_seconds:g} s lease expired, probably because {cause}")
        return lease.expired

    def _log_lost_lease(self, lease: Lease, cause: str) -> None:
        logger.warning("%s: lease lost for task %d: %s", self._name, lease.task.id, cause)

    def _drop_lease(self, lease: Lease) -> None:
        self._leases.discard(lease)
        if lease.result is None and not lease.task.canceled:
            self._cancel_handler(lease)

    def _step(self) -> Optional[float]:
        """Handles timeouts and sends due requests. Returns the seconds to wait, or None to exit."""
        now = time.monotonic()
        self._handle_deadlines(now)
        drained = self._stopping and not (self._leases or self._running or self._credits)
        if drained or self._closed or now >= self._exit_at:
            return None
        if self._send is not None and self._stopping and self._credits:
            # Unused credits can be withdrawn only by ending the call. The worker then sends
            # its remaining requests on a new call, without granting credits.
            self._send(None)
            self._send = None
        if self._send is not None:
            self._send_due_requests(self._send, now)
        wake_at = min(self._exit_at, now + 3600, *(lease.handler_deadline for lease in self._running))
        for lease in self._leases:
            if not lease.expired:
                wake_at = min(wake_at, lease.expires_at)
            if lease.result is None:
                wake_at = min(wake_at, self._cancel_at)
            if self._send is not None and not lease.request_id:
                wake_at = min(wake_at, lease.send_at)
        return wake_at - now

    def _handle_deadlines(self, now: float) -> None:
        for lease in list(self._leases):
            expired = self._check_expiry(lease, now)
            if lease.result is not None:
                continue  # the token stays valid until the task is claimed again, so still send the result
            if now >= self._cancel_at:
                self._cancel_handler(lease)
                _release(lease)
            elif now >= lease.handler_deadline:
                self._cancel_handler(lease)
                self._fail(lease, TimeoutError(f"handler timed out after {self._handler_timeout:g} s"))
            elif expired:
                self._drop_lease(lease)
        for lease in [lease for lease in self._running if now >= lease.handler_deadline]:
            self._abandon_handler(lease)

    def _send_due_requests(self, send: Send, now: float) -> None:
        occupied = max(len(self._running), len(self._leases) - MAX_EXTRA_LEASES)
        credits = 0 if self._stopping else self._concurrency - occupied - self._credits
        self._credits += credits
        for lease in self._leases:
            if lease.request_id or now < lease.send_at:
                continue
            lease.request_id = next(self._request_ids)
            lease.sent_at = now
            self._unanswered[lease.request_id] = lease
            request = task_pb2.WorkRequest(request_id=lease.request_id, credits=credits)
            if lease.result is None:
                request.extend.CopyFrom(extend_request(lease.task.id, lease.task.lease_token, None))
            else:
                request.MergeFrom(lease.result)
            send(request)
            credits = 0
        if credits:
            send(task_pb2.WorkRequest(credits=credits))

    def _clean_up(self) -> None:
        self._route.close()
        for lease in [lease for lease in self._running if lease.task.canceled]:
            self._abandon_handler(lease)
        if self._leases:
            logger.warning("%s: exited with %d unfinished tasks, which may run again", self._name, len(self._leases))
        for lease in list(self._leases):
            self._drop_lease(lease)

    def _retry_delay(self, error: Optional[FanfareError], call_seconds: float) -> float:
        """Returns the seconds to wait before the next call, or raises a permanent error."""
        error, at_once = self._route.handle_end(error)
        if error is None:
            return 0.0 if self._stopping else self._backoff.next()
        if is_permanent(error, self._auth.ever_accepted) and not self._auth.try_refresh(error):
            raise error
        if call_seconds >= BACKOFF_RESET_SECONDS:
            self._backoff.reset()
            self._failed_calls = 0
        delay = 0.0 if at_once else self._backoff.next(error.retry_in)
        if any(lease.expires_at > time.monotonic() for lease in self._leases.copy()):
            delay = min(delay, self._lease_seconds / 6)  # reconnect in time to extend the leases
        if any(lease.result is not None for lease in self._leases.copy()):
            delay = min(delay, MAX_RESULT_DELAY_SECONDS)
        level = logging.INFO
        if error.reason not in ("DRAINING", "MAX_CALL_AGE"):
            self._failed_calls += 1
            # As for subscriptions, only the 1st, 2nd, 4th, 8th and so on are warnings.
            level = logging.DEBUG if self._failed_calls & (self._failed_calls - 1) else logging.WARNING
        logger.log(level, "%s: %s; reconnecting in %.1f s", self._name, error, delay)
        return delay


def check_result(result: object) -> None:
    """Raises if a handler's result shows that it has not done its work."""
    if isinstance(result, Exception) or (isinstance(result, type) and issubclass(result, Exception)):
        raise result
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler returned a generator, which the worker does not run")
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler returned a coroutine; await it")


def _set_result(lease: Lease, result: task_pb2.WorkRequest) -> None:
    lease.result = result
    lease.request_id = 0
    lease.send_at = -math.inf


def _release(lease: Lease) -> None:
    """Schedules a request that gives the task back to the server for another worker to claim."""
    _set_result(lease, task_pb2.WorkRequest(fail=fail_request(lease.task.id, lease.task.lease_token, release=True)))
