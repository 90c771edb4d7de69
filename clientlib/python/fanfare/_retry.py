"""Backoff, and the retry policy for unary calls."""

from __future__ import annotations

import logging
import random
import time
from typing import Callable, Optional

import grpc

from .errors import FanfareError, OutcomeUnknown, TokenError, may_be_proxy_refusal, never_sent, outcome_unknown

logger = logging.getLogger("fanfare")

# The server keeps a generated idempotency key for 15 minutes, after which a retry could
# store the frame again. Retries stop after 10 minutes to leave a safety margin.
GENERATED_KEY_RETRY_SECONDS = 600.0


class Backoff:
    """Exponential backoff with full jitter, so that clients do not reconnect in lockstep.

    The jitter is added to any delay that the server requests.
    """

    def __init__(
        self,
        minimum: float = 0.1,
        maximum: float = 5.0,
        uniform: Callable[[float, float], float] = random.uniform,
    ) -> None:
        if not 0 < minimum <= maximum:
            raise ValueError(f"invalid backoff ({minimum}, {maximum}): need 0 < minimum <= maximum")
        self._minimum = minimum
        self._maximum = maximum
        self._uniform = uniform
        self._max_jitter = minimum

    def next(self, retry_in: Optional[float] = None) -> float:
        """Returns the seconds to wait before the next attempt."""
        max_jitter = self._max_jitter
        self._max_jitter = min(2 * max_jitter, self._maximum)
        return (retry_in or 0.0) + self._uniform(0.0, max_jitter)

    def reset(self) -> None:
        """Resets the delay to its minimum."""
        self._max_jitter = self._minimum


# With these codes the call may have taken effect, because a server can fail after the
# commit. The exception is an UNAVAILABLE error that carries a Fanfare error reason; see
# retryable_without_effect.
_AMBIGUOUS_CODES = frozenset(
    (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    )
)

# These codes prove that neither this attempt nor an earlier attempt succeeded. Either the
# request is invalid, or the server checked the idempotency key before rejecting the request
# and would have found an earlier success.
_DEFINITIVE_CODES = frozenset(
    (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.FAILED_PRECONDITION,
    )
)


class RetryState:
    """Tracks the attempts of one unary call, for at most ``timeout`` seconds in total.

    An idempotent call is retried on any transient error, and each attempt is limited to
    ``attempt_timeout`` seconds. Other calls are retried only if they definitely had no
    effect; otherwise they fail with `OutcomeUnknown`. If the client generated the call's
    idempotency key (``generated_key``), retries stop after 10 minutes at the latest. Time
    during which the system was suspended counts toward that limit. A publisher that has worked
    (``ever_accepted``) also retries after a proxy's 404 or 403, or a failure of the token callback.
    """

    def __init__(
        self,
        idempotent: bool,
        timeout: float,
        attempt_timeout: float,
        backoff: Backoff,
        clock: Callable[[], float] = time.monotonic,
        generated_key: bool = False,
        read_only: bool = False,
        ever_accepted: bool = False,
    ) -> None:
        if generated_key:
            timeout = min(timeout, GENERATED_KEY_RETRY_SECONDS)
        self._generated_key = generated_key
        self._read_only = read_only
        self._ever_accepted = ever_accepted
        self._start_time = clock()
        self._start_wall_time = time.time()  # unlike clock, this advances during a suspend
        self._idempotent = idempotent
        self._attempt_timeout = attempt_timeout if idempotent else timeout
        self._backoff = backoff
        self._clock = clock
        self._deadline = clock() + timeout
        self._maybe_executed = False

    @property
    def must_connect_first(self) -> bool:
        """Whether to connect before the next attempt.

        grpc queues a request until it has a connection. If the system is suspended during
        that wait, the request could be sent after its idempotency key has expired.
        Connecting first lets the client check the key's age just before sending.
        """
        return self._generated_key and self._maybe_executed

    def timeout(self) -> float:
        """Returns how many seconds the next attempt may take.

        Raises `FanfareError` if the generated idempotency key is too old for a safe retry.
        """
        seconds = min(self._attempt_timeout, max(0.0, self._deadline - self._clock()))
        if not self._generated_key:
            return seconds
        elapsed = max(self._clock() - self._start_time, time.time() - self._start_wall_time)
        remaining = GENERATED_KEY_RETRY_SECONDS - elapsed
        if remaining <= 0:
            raise FanfareError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "retries timed out after 10 minutes; set idempotency_key to retry for longer",
            )
        return min(seconds, remaining)

    def record_failure(self, error: FanfareError, refreshing_token: bool = False) -> float:
        """Returns the seconds to wait before retrying, or raises the call's final error."""
        if refreshing_token or retryable_without_effect(error):
            retry = True
        elif isinstance(error, TokenError) or may_be_proxy_refusal(error):
            if retry := self._ever_accepted:
                logger.warning("publisher interrupted: %s", error)
        elif error.code in _AMBIGUOUS_CODES:
            self._maybe_executed = not self._read_only
            retry = self._idempotent
        else:
            retry = False
        if retry:
            delay = self._backoff.next(error.retry_in)
            if self._clock() + delay < self._deadline:
                return delay
        raise self.final_error(error)

    def final_error(self, error: FanfareError) -> FanfareError:
        """Returns the error to raise when no further attempt will be made."""
        return after_ambiguous_attempt(error) if self._maybe_executed else error


def after_ambiguous_attempt(error: FanfareError) -> FanfareError:
    """Returns the final error of a request that an attempt may have carried out."""
    if error.code in _DEFINITIVE_CODES or isinstance(error, OutcomeUnknown):
        return error
    unknown = outcome_unknown(error)
    unknown.__cause__ = error
    return unknown


def is_ambiguous(error: FanfareError) -> bool:
    """Reports whether the request may have taken effect despite the error."""
    return error.code in _AMBIGUOUS_CODES and not retryable_without_effect(error)


def retryable_without_effect(error: FanfareError) -> bool:
    """Reports whether the error is transient and the call definitely had no effect."""
    if error.code is grpc.StatusCode.UNAVAILABLE:
        return bool(error.reason) or never_sent(error)
    return error.code is grpc.StatusCode.RESOURCE_EXHAUSTED and error.retry_in is not None
