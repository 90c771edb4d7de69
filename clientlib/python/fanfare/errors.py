"""Exceptions and their classification."""

from __future__ import annotations

from types import TracebackType
from typing import Any, NoReturn, Optional, Union

import grpc

from ._details import Details, parse_details
from .frames import Position, position_from_proto
from .v1 import fanfare_pb2 as pb

OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"


def reduce_exception(error: Exception) -> tuple[Any, ...]:
    """Pickles an exception whose constructor does not take its ``args``, as process pools require."""
    return _new_exception, (type(error), error.args), vars(error)


def _new_exception(cls: type[Exception], args: tuple[Any, ...]) -> Exception:
    return cls.__new__(cls, *args)


class FanfareError(Exception):
    """A call failed.

    Attributes:
        code: The gRPC status code.
        reason: An ErrorReason name such as "STORE_UNAVAILABLE"; empty for transport errors.
        field: The path of the invalid field, such as "frames[3].payload".
        position: The position that the error refers to, if any.
        retry_in: The retry delay suggested by the server, in seconds.
        revoked: Whether the reason is "TOKEN_EXPIRED" because the token was revoked.
    """

    revoked: bool = False
    # The seconds after which a new token from an issuer that backdates tokens may work.
    _reissue_in: float = 0.0

    def __init__(
        self,
        code: grpc.StatusCode,
        message: str,
        *,
        reason: str = "",
        field: str = "",
        position: Optional[Position] = None,
        retry_in: Optional[float] = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.reason = reason
        self.field = field
        self.position = position
        self.retry_in = retry_in

    def __str__(self) -> str:
        reason = f" ({self.reason})" if self.reason else ""
        return f"{self.code.name}{reason}: {self.message}"

    __reduce__ = reduce_exception


class InvalidField(FanfareError):
    """The request field named by ``field`` is invalid."""


class KeyConflict(FanfareError):
    """The idempotency key was already used for a different task, or for the different frame at ``position``."""


class ExpectationFailed(FanfareError):
    """The stream's newest position is not the one that the request expected.

    ``position`` is the actual newest position.
    """


class StreamSealed(FanfareError):
    """A frame was rejected because its stream is sealed."""


class StreamNotFound(FanfareError):
    """The stream was never used or has been deleted."""


class TaskNotOpen(FanfareError):
    """The task has finished, or the caller does not hold its lease."""


class OutcomeUnknown(FanfareError):
    """The call may or may not have taken effect.

    If the call was a publish or an enqueue, retry it with the same idempotency key. After a
    publish, you can also read the stream to see whether the frame was stored.
    """


class OutOfOrder(OutcomeUnknown):
    """A publisher stored the frame at ``position``, possibly before an earlier frame of its stream.

    Do not publish the frame again. Reopening the stream or reusing an idempotency key during a
    retry can cause a false alarm.
    """


_CLASS_BY_REASON: dict[str, type[FanfareError]] = {
    "INVALID_FIELD": InvalidField,
    "KEY_CONFLICT": KeyConflict,
    "EXPECTATION_FAILED": ExpectationFailed,
    "STREAM_SEALED": StreamSealed,
    "STREAM_NOT_FOUND": StreamNotFound,
    "TASK_NOT_OPEN": TaskNotOpen,
    OUTCOME_UNKNOWN: OutcomeUnknown,
}


# Prefixes of grpc's messages for calls that never reached a server.
_UNSENT_PREFIXES = (
    "failed to connect to all addresses",
    "connections to all backends failing",
    "DNS resolution failed",
    "errors resolving",
)


class AttemptFailed(Exception):
    """An attempt to publish a batch failed. The client handles it like a unary call's `grpc.RpcError`."""

    def __init__(self, error: FanfareError) -> None:
        self.error = error


class IdleTimeout(FanfareError):
    """A streaming call went silent."""


class TokenError(FanfareError):
    """The application's token callback failed, so no request was sent."""

    def __init__(self, cause: object) -> None:
        super().__init__(grpc.StatusCode.UNKNOWN, f"get token: {str(cause) or repr(cause)}")


class StoredError:
    """An error that every later call raises again.

    Each raise adds the callers' stack frames to the traceback, and keeps their locals alive. Starting
    from the first traceback each time keeps the size constant, and still shows the call that failed.
    """

    def __init__(self, error: Exception) -> None:
        self.error = error
        self._first_traceback: Optional[TracebackType] = None

    def raise_again(self) -> NoReturn:
        self._first_traceback = self._first_traceback or self.error.__traceback__
        raise self.error.with_traceback(self._first_traceback)


def from_proto_error(error: pb.Error) -> FanfareError:
    """Converts an error that the server sent inside a response rather than as a gRPC status."""
    known = error.reason and error.reason in pb.ErrorReason.values()
    reason = pb.ErrorReason.Name(error.reason).removeprefix("ERROR_REASON_") if known else ""
    return _CLASS_BY_REASON.get(reason, FanfareError)(
        next((code for code in grpc.StatusCode if code.value[0] == error.code), grpc.StatusCode.UNKNOWN),
        error.message,
        reason=reason,
        field=error.field,
        position=position_from_proto(error.position) if error.HasField("position") else None,
        retry_in=error.retry_in.ToNanoseconds() / 1e9 if error.HasField("retry_in") else None,
    )


def from_rpc_error(error: Union[grpc.RpcError, AttemptFailed]) -> FanfareError:
    """Converts a grpc error to a `FanfareError`."""
    if isinstance(error, AttemptFailed):
        return error.error
    code: grpc.StatusCode = error.code()
    message: str = error.details() or ""
    metadata = error.trailing_metadata() or ()
    details = parse_details(metadata)
    if code is grpc.StatusCode.UNAVAILABLE and not details.reason and not message.startswith(_UNSENT_PREFIXES):
        # Only the debug string includes the cause of a disconnect, such as a GOAWAY.
        message = f"{message} [{error.debug_error_string()}]"
    converted = _CLASS_BY_REASON.get(details.reason, FanfareError)(
        code,
        message,
        reason=details.reason,
        field=details.field,
        position=_parse_position(details),
        retry_in=details.retry_in,
    )
    converted.revoked, converted._reissue_in = details.revoked, details.reissue_in
    return converted


def outcome_unknown(cause: FanfareError) -> OutcomeUnknown:
    """Wraps the error of a call that may have taken effect."""
    return OutcomeUnknown(
        grpc.StatusCode.UNKNOWN,
        f"the request may or may not have been applied: {cause}",
        reason=OUTCOME_UNKNOWN,
    )


def never_sent(error: FanfareError) -> bool:
    """Reports whether the call definitely reached no server.

    grpc exposes this only in the message text. If the text is not recognized, the request
    is assumed to have been sent.
    """
    return error.code is grpc.StatusCode.UNAVAILABLE and not error.reason and error.message.startswith(_UNSENT_PREFIXES)


def should_fail_over(error: FanfareError) -> bool:
    """Reports whether the call might succeed on another replica."""
    if error.code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
        return error.reason != "MAX_CALL_AGE"
    if error.code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return error.reason in ("LIMIT_REACHED", "PUBLISH_QUEUE_FULL")
    return not error.reason and error.code in (
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNIMPLEMENTED,
    )


_PERMANENT_CODES = frozenset(
    (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.ALREADY_EXISTS,
    )
)


def may_be_proxy_refusal(error: FanfareError) -> bool:
    """Reports whether the error may be a proxy's 404 or 403. Fanfare's own refusals have a reason.

    Some proxies answer that way while their backend is being replaced, or while their
    authorization service is down.
    """
    return error.code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED) and not error.reason


def is_permanent(error: FanfareError, ever_accepted: bool = False) -> bool:
    """Reports whether reconnecting would fail with the same error. A route that has worked may return."""
    if may_be_proxy_refusal(error):
        return not ever_accepted
    return error.code in _PERMANENT_CODES or (error.reason == "LIMIT_REACHED" and error.retry_in is None)


def _parse_position(details: Details) -> Optional[Position]:
    try:
        return Position.parse(details.position)
    except ValueError:
        return None
