"""Moves subscriptions and workers between replicas. This module does no I/O; the clients send the health checks.

A replica whose listener is down cannot tell its own fault from a database outage. Calls therefore
leave it only when another replica is known to be ready.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
import weakref
from typing import Any, Callable, Generic, Optional, TypeVar

import grpc

from ._targets import Targets
from .errors import FanfareError, IdleTimeout, should_fail_over

# The wait before an outage's first health check, and the limit up to which it doubles.
FIRST_CHECK_SECONDS = 3.0
MAX_CHECK_SECONDS = 30.0
# Jitter shortens each wait to no less than this fraction.
MIN_WAIT_FRACTION = 2 / 3
CHECK_TIMEOUT_SECONDS = 2.0

# grpc.health.v1 messages, encoded by hand to avoid a dependency. The service "stable" is
# SERVING after 10 s of unbroken readiness.
STABLE_REQUEST = b"\x0a\x06stable"
_SERVING_RESPONSE = b"\x08\x01"

Connection = TypeVar("Connection")


class Route(Generic[Connection]):
    """Chooses the replica for each call of one subscription or worker.

    Any thread may call `close`. Only the thread that reads the call may use the other methods.
    """

    def __init__(self, targets: Targets[Connection], outages: Outages[Connection]) -> None:
        self._targets = targets
        self._outages = outages
        self.target = ""
        self.group = targets.join(self)
        self.closed = False
        # Whether the call is being read. If not, a Status that ends its outage may be waiting unread.
        self.reading = False
        # The replica on which to resume, if the client canceled the call in order to move.
        self.moved_to: Optional[str] = None
        self._rebalance = False
        self._in_call = False

    def connect(self) -> Connection:
        """Returns the connection for the next call."""
        preferred = self._targets.pick_random() if self._rebalance else self.moved_to
        self.moved_to = None
        self._rebalance = False
        self.target, connection = self._targets.current(self.group, preferred=preferred)
        self._in_call = True
        return connection

    def handle_status(self, listening: bool, call: Any) -> None:
        if listening:
            self._outages.remove(self)
        else:
            self._outages.add(self, call)

    def idle_error(self, timeout: float, answered: bool) -> FanfareError:
        error = IdleTimeout(grpc.StatusCode.UNAVAILABLE, f"idle timeout: no frame or heartbeat for {timeout:g} s")
        return error if answered else self._targets.explain_timeout(error, self.group)

    def handle_end(self, error: Optional[FanfareError]) -> tuple[Optional[FanfareError], bool]:
        """Handles the end of a call. Returns the error to report, and whether to resume without a delay."""
        if not self._in_call:
            return error, False  # the token callback failed, which says nothing about the replica
        self._in_call = False
        self._outages.remove(self)
        if self.moved_to is not None:
            message = f"replica {self.target} is not ready; moving to {self.moved_to}"
            return FanfareError(grpc.StatusCode.UNAVAILABLE, message, reason="NOT_LISTENING"), True
        if error is not None and error.reason == "MAX_CALL_AGE":
            self._rebalance = True  # connect picks the replica later, after any DNS lookup that is due
        elif error is not None and should_fail_over(error):
            self._targets.fail_over(self.target)
        return error, False

    def close(self) -> None:
        self.closed = True
        self._outages.remove(self)
        self._targets.leave(self, self.group)


class Outage(Generic[Connection]):
    """The calls to which one replica has reported that its listener is down. They share one sequence of checks."""

    def __init__(self, target: str, targets: Targets[Connection], lock: threading.Lock) -> None:
        self._target = target
        self._targets = targets
        self._wait = FIRST_CHECK_SECONDS
        self._lock = lock  # guards calls, and the moved_to of their routes
        # Each route's call, and the time at which it received the Status.
        self.calls: weakref.WeakKeyDictionary[Route[Connection], tuple[Any, float]] = weakref.WeakKeyDictionary()

    def next_wait(self) -> float:
        """Returns the seconds to wait before calling `begin_check`."""
        return self._wait * random.uniform(MIN_WAIT_FRACTION, 1.0)

    def begin_check(self) -> bool:
        """Reports whether the listener is known to be still down, and if so puts the replica in cooldown."""
        cutoff = time.monotonic() - FIRST_CHECK_SECONDS * MIN_WAIT_FRACTION
        with self._lock:
            still_down = any(route.reading and since <= cutoff for route, (_, since) in self.calls.items())
        if not still_down:
            self._wait = FIRST_CHECK_SECONDS
            return False
        self._wait = min(2 * self._wait, MAX_CHECK_SECONDS)
        self._targets.fail_over(self._target)
        return True

    def pick_candidate(self) -> Optional[tuple[str, Connection]]:
        """Returns the replica to check and its connection, or None if there is no other replica."""
        candidate = self._targets.pick_random(exclude=self._target)
        return None if candidate is None else (candidate, self._targets.connection(candidate))

    def handle_error(self, candidate: str, error: FanfareError) -> None:
        if should_fail_over(error):
            self._targets.fail_over(candidate)

    def handle_response(self, candidate: str, response: bytes) -> None:
        """If the candidate is ready, cancels the calls that are being read, so that they resume there."""
        if not response.startswith(_SERVING_RESPONSE):
            return
        self._wait = FIRST_CHECK_SECONDS
        self._targets.end_cooldown(candidate)
        with self._lock:
            moving = {route: call for route, (call, _) in self.calls.items() if route.reading}
            for route in moving:
                route.moved_to = candidate
        for call in moving.values():
            call.cancel()


class Outages(Generic[Connection]):
    """A client's outages, at most one per replica. It is thread-safe.

    ``start_checks`` runs an outage's checks in the background, and returns a function that stops
    them. Neither may block.
    """

    def __init__(
        self, targets: Targets[Connection], start_checks: Callable[[Outage[Connection]], Callable[[], object]]
    ) -> None:
        self._targets = targets
        self._start_checks = start_checks
        self._lock = threading.Lock()  # guards the fields below
        self._outages: dict[str, tuple[Outage[Connection], Callable[[], object]]] = {}
        self._closed = False

    def add(self, route: Route[Connection], call: Any) -> None:
        received_at = time.monotonic()
        # Python starts no threads at exit. The call then stays on its replica.
        with self._lock, contextlib.suppress(RuntimeError):
            if self._closed or route.closed:
                return
            if route.target not in self._outages:
                outage = Outage(route.target, self._targets, self._lock)
                self._outages[route.target] = (outage, self._start_checks(outage))
            outage, _ = self._outages[route.target]
            outage.calls.setdefault(route, (call, received_at))

    def remove(self, route: Route[Connection]) -> None:
        with self._lock:
            for target, (outage, stop_checks) in list(self._outages.items()):
                outage.calls.pop(route, None)
                if not outage.calls:
                    del self._outages[target]
                    stop_checks()

    def close(self) -> None:
        """Stops all checks."""
        with self._lock:
            self._closed = True
            for _, stop_checks in self._outages.values():
                stop_checks()
            self._outages.clear()
