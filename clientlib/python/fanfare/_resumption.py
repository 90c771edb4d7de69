"""The subscription state machine. It does no I/O; the clients feed it responses.

The state machine tracks the position of the last frame or notice received. The application
may see an older position, which advances only as events are yielded.
"""

from __future__ import annotations

import abc
import time
from dataclasses import replace
from typing import Any, Callable, NamedTuple, Optional

import grpc

from ._requests import subscribe_request
from ._retry import Backoff, logger
from .errors import FanfareError, IdleTimeout, is_permanent
from .events import CaughtUp, Closed, Event, Gap, GapReason, Interrupted, Status, Subscribed, gap_from_proto
from .frames import Position, Start, frame_from_proto, position_from_proto
from .presence import Member
from .v1 import fanfare_pb2 as pb

# If the server skips frames without a Gap in this many consecutive Subscribe calls, it
# is assumed to be faulty and the subscription fails.
MAX_SEQUENCE_ERRORS = 5

# A call that stays up this long resets the backoff.
BACKOFF_RESET_SECONDS = 5.0


class BufferedEvent(NamedTuple):
    """An optional event to yield, and the subscription's position after it."""

    event: Optional[Event]
    position: Position


class SequenceError(FanfareError):
    """The server skipped frames without a Gap. ``received`` holds the preceding events."""

    def __init__(self, received: list[BufferedEvent], message: str) -> None:
        super().__init__(grpc.StatusCode.DATA_LOSS, message)
        self.received = received


class CallState(abc.ABC):
    """The retry state of a subscription or a watch. ``description`` names it in the log."""

    method: str  # the RPC

    def __init__(self, description: str, backoff: Backoff, clock: Callable[[], float] = time.monotonic) -> None:
        self._description = description
        self._backoff = backoff
        self._clock = clock
        self._sequence_errors = 0
        # Set when an established call is lost, and cleared by the next Subscribed notice.
        self._interrupted = False
        # The number of consecutive calls that ended before their Subscribed or Synced notice.
        self._subscribe_failures = 0
        self._begin_call()

    def _begin_call(self) -> None:
        self._subscribed = False
        self._closed = False
        self._retry_in: Optional[float] = None
        self._started_at = self._clock()

    @property
    def position(self) -> Position:
        return Position()

    @property
    def subscribed(self) -> bool:
        """Whether the current call has received Subscribed or Synced."""
        return self._subscribed

    @abc.abstractmethod
    def next_request(self) -> object:
        """Resets the per-call state and returns the next request."""

    @abc.abstractmethod
    def handle(self, response: Any) -> list[BufferedEvent]:
        """Converts a response to events."""

    def _mark_subscribed(self) -> None:
        self._subscribed = True
        self._subscribe_failures = 0

    def _handle_reconnect(self, message: pb.Reconnect) -> None:
        self._retry_in = _to_seconds(message.retry_in)

    def handle_end(
        self, error: Optional[FanfareError], refreshing_token: bool = False, at_once: bool = False
    ) -> Optional[Interrupted]:
        """Handles the end of a call; ``error`` is None for status OK.

        Returns the event to yield, or None if the stream was closed. Raises permanent
        errors, unless ``refreshing_token`` indicates that the next call will use a new token.
        ``at_once`` skips the backoff.
        """
        if self._closed:
            return None
        if error is None:
            error = FanfareError(grpc.StatusCode.UNAVAILABLE, "the server ended the call unexpectedly")
        if isinstance(error, SequenceError):
            self._sequence_errors += 1
            if self._sequence_errors >= MAX_SEQUENCE_ERRORS:
                raise error
        elif is_permanent(error, self._interrupted or self._subscribed) and not refreshing_token:
            raise error
        if self._subscribed and self._clock() - self._started_at >= BACKOFF_RESET_SECONDS:
            self._backoff.reset()
        requested_delay = error.retry_in if self._retry_in is None else self._retry_in
        retry_in = 0.0 if at_once else self._backoff.next(requested_delay)
        self._interrupted = self._interrupted or self._subscribed
        if not self._subscribed or isinstance(error, IdleTimeout):
            self._log_failure(error, retry_in)
        return Interrupted(error, retry_in)

    def _log_failure(self, error: FanfareError, retry_in: float) -> None:
        """Logs the 1st, 2nd, 4th, 8th, ... consecutive failure.

        This makes an outage visible in applications that ignore `Interrupted` events.
        """
        self._subscribe_failures += 1
        if self._subscribe_failures & (self._subscribe_failures - 1) == 0:
            logger.warning(
                "%s failed (attempt %d): %s; retrying in %.1f s",
                self._description,
                self._subscribe_failures,
                error,
                retry_in,
            )


class Resumption(CallState):
    """The state of one subscription across reconnects."""

    method = "Subscribe"

    def __init__(
        self,
        channel: str,
        scope: str,
        start: Start,
        backoff: Backoff,
        clock: Callable[[], float] = time.monotonic,
        join: Optional[Member] = None,
    ) -> None:
        super().__init__(f"subscribe to channel {channel!r}, scope {scope!r}", backoff, clock)
        self._channel = channel
        self._scope = scope
        self._start = start
        self._join = join
        # None until the server reports the start position.
        self._position = start._value if isinstance(start._value, Position) else None
        self._seen_ephemeral = False

    def _begin_call(self) -> None:
        super()._begin_call()
        # True between a Subscribed with resumed=False and the Gap that must follow.
        self._expects_gap = False

    @property
    def position(self) -> Position:
        return self._position or Position()

    def next_request(self) -> pb.SubscribeRequest:
        self._begin_call()
        start = self._start if self._position is None else Start.after(self._position)
        return subscribe_request(self._channel, self._scope, start, self._join)

    def handle(self, response: pb.SubscribeResponse) -> list[BufferedEvent]:
        """Converts a response to events. Raises `SequenceError` if frames were skipped."""
        received: list[BufferedEvent] = []
        kind = response.WhichOneof("notice")
        # These notices set the position themselves.
        if self._position is not None and kind not in ("subscribed", "gap", "closed"):
            self._move_to(self._position, response.resume_token)
        for frame in response.frames:
            self._handle_frame(frame, received)
        if kind is not None:
            self._handle_notice(kind, response, received)
        return received

    def _handle_frame(self, message: pb.Frame, received: list[BufferedEvent]) -> None:
        if not self._subscribed:
            raise SequenceError(received, "received a frame before Subscribed")
        if message.ephemeral:
            self._seen_ephemeral = True
        else:
            position = position_from_proto(message.position)
            if position.epoch == self.position.epoch and position.sequence <= self.position.sequence:
                return  # duplicate
            if self._expects_gap or position.sequence != self.position.sequence + 1:
                raise SequenceError(received, f"received frame {position} after {self.position} without a Gap")
            self._position = position
            self._sequence_errors = 0
            self._backoff.reset()
        received.append(BufferedEvent(frame_from_proto(message), self.position))

    def _handle_notice(self, kind: str, response: pb.SubscribeResponse, received: list[BufferedEvent]) -> None:
        event: Optional[Event] = None
        if kind == "subscribed":
            self._handle_subscribed(response.subscribed, response.resume_token, received)
            return
        if kind == "gap":
            event = self._handle_gap(response.gap, response.resume_token)
        elif kind == "caught_up":
            self._check_server_not_ahead(response.caught_up.position, received)
            event = CaughtUp(self.position)
        elif kind == "heartbeat":
            self._check_server_not_ahead(response.heartbeat.position, received)
        elif kind == "status":
            event = Status(response.status.listening)
        elif kind == "closed":
            self._check_server_not_ahead(response.closed.last, received)
            self._closed = True
            # The token is past the close. A saved position stays before it, so that resuming reports Closed again.
            self._position = position_from_proto(response.closed.last)
            event = Closed(self._position, response.closed.sealed)
        elif kind == "reconnect":
            # The Reconnect notice repeats the current position, so only the delay is needed.
            self._handle_reconnect(response.reconnect)
        received.append(BufferedEvent(event, self.position))

    def _check_server_not_ahead(self, server_position: pb.Position, received: list[BufferedEvent]) -> None:
        """Raises `SequenceError` if the server's position is past the last frame received."""
        if server_position.sequence > self.position.sequence:
            raise SequenceError(
                received, f"server position {position_from_proto(server_position)} is ahead of {self.position}"
            )

    def _handle_subscribed(self, message: pb.Subscribed, token: str, received: list[BufferedEvent]) -> None:
        self._mark_subscribed()
        if self._position is None:
            self._move_to(position_from_proto(message.resume_after), token)
        elif message.resumed:
            self._move_to(self._position, token)
        else:
            # The position stays unchanged until the Gap arrives. That way, if the connection
            # is lost before the Gap arrives, the next call still receives the Gap.
            self._expects_gap = True
        event = Subscribed(
            head=position_from_proto(message.head),
            oldest=message.oldest,
            resume_after=self.position,
            resumed=message.resumed,
            ephemeral=message.ephemeral,
            closed=message.closed,
            sealed=message.sealed,
        )
        received.append(BufferedEvent(event, self.position))
        self._seen_ephemeral = self._seen_ephemeral or event.ephemeral
        if self._interrupted and self._seen_ephemeral:
            ephemeral_gap = Gap(
                reason=GapReason.EPHEMERAL_MAYBE_MISSED,
                requested=self.position,
                oldest=event.oldest,
                head=event.head,
                resume_after=self.position,
            )
            received.append(BufferedEvent(ephemeral_gap, self.position))
        self._interrupted = False

    def _move_to(self, position: Position, token: str) -> None:
        """Sets the position from which to resume.

        The response's token differs from ``position`` only before the first frame: notices report 0-0
        for a closed stream, whereas the token identifies the close. A token never skips a frame.
        """
        self._position = Position.parse(token) if position.sequence == 0 and token.endswith("-0") else position

    def _handle_gap(self, message: pb.Gap, token: str) -> Gap:
        gap, requested = gap_from_proto(message), self.position
        if gap.reason == GapReason.EPHEMERAL_MAYBE_MISSED:
            self._seen_ephemeral = True
        else:
            self._expects_gap = False
            self._move_to(gap.resume_after, token)
        return replace(gap, requested=requested, resume_after=self.position)


def _to_seconds(duration: Any) -> float:
    return max(0.0, float(duration.seconds + duration.nanos / 1e9))
