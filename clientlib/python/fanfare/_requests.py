"""Request validation, and conversion to and from protobuf messages."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from typing import Any, Optional

import grpc

from .errors import InvalidField
from .frames import FrameInput, Position, Published, Start, position_from_proto
from .v1 import fanfare_pb2 as pb


def publish_request(frame: FrameInput) -> tuple[pb.PublishRequest, bool]:
    """Returns the request and whether it is idempotent."""
    message = _frame_to_proto("frame", frame)
    return pb.PublishRequest(frame=message), message.idempotency_key != ""


def batch_request(frames: Iterable[FrameInput]) -> tuple[pb.PublishBatchRequest, bool]:
    """Returns the request and whether it is idempotent.

    If every durable frame is a duplicate, the server also skips the ephemeral ones.
    """
    messages = [_frame_to_proto(f"frames[{number}]", frame) for number, frame in enumerate(frames)]
    durable = [message for message in messages if not message.ephemeral]
    idempotent = bool(durable) and all(message.idempotency_key for message in durable)
    return pb.PublishBatchRequest(frames=messages), idempotent


def _frame_to_proto(path: str, frame: FrameInput) -> pb.FrameInput:
    _check_frame(path, frame)
    key = frame.idempotency_key
    if key is None:
        key = "" if frame.ephemeral else secrets.token_hex(16)
    return pb.FrameInput(
        channel=frame.channel,
        scope=frame.scope,
        payload=bytes(frame.payload),
        content_type=frame.content_type,
        event_type=frame.event_type,
        headers=frame.headers,
        idempotency_key=key,
        expected_sequence=frame.expected_sequence,
        expected_epoch=frame.expected_epoch,
        ephemeral=frame.ephemeral,
    )


def _check_frame(path: str, frame: FrameInput) -> None:
    """Rejects values that protobuf would coerce, or reject without naming the field."""
    for name in ("channel", "scope", "content_type", "event_type"):
        _check_text(f"{path}.{name}", getattr(frame, name))
    if not isinstance(frame.payload, (bytes, bytearray, memoryview)):
        raise TypeError(f"{path}.payload must be bytes, not {type(frame.payload).__name__}")
    if not isinstance(frame.headers, Mapping):
        raise TypeError(f"{path}.headers must be a mapping, not {type(frame.headers).__name__}")
    for name, value in frame.headers.items():
        _check_text(f"{path}.headers", name)
        _check_text(f"{path}.headers[{name!r}]", value)
    if frame.idempotency_key is not None:
        _check_text(f"{path}.idempotency_key", frame.idempotency_key)
    for name in ("expected_sequence", "expected_epoch"):
        number = getattr(frame, name)
        if number is not None:
            _check_number(f"{path}.{name}", number)


def check_stream(channel: str, scope: str) -> None:
    """Validates the types of a stream's name. Protobuf would treat None as empty."""
    _check_text("channel", channel)
    _check_text("scope", scope)


def _check_text(path: str, value: object) -> None:
    if not isinstance(value, str):
        raise TypeError(f"{path} must be a str, not {type(value).__name__}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise _invalid_field(path, "is not valid UTF-8") from None


def _check_number(path: str, value: object) -> None:
    if not isinstance(value, int):
        raise TypeError(f"{path} must be an int, not {type(value).__name__}")
    if not 0 <= value < 1 << 63:
        raise _invalid_field(path, f"must be from 0 to 2^63-1, got {value}")


def _invalid_field(path: str, message: str) -> InvalidField:
    return InvalidField(grpc.StatusCode.INVALID_ARGUMENT, f"{path} {message}", reason="INVALID_FIELD", field=path)


def close_request(channel: str, scope: str, expected_epoch: Optional[int]) -> tuple[pb.CloseStreamRequest, bool]:
    """Returns the request and whether it is idempotent.

    Without an expected epoch, a retry could close the stream again after it was reopened.
    """
    check_stream(channel, scope)
    if expected_epoch is not None:
        _check_number("expected_epoch", expected_epoch)
    request = pb.CloseStreamRequest(channel=channel, scope=scope, expected_epoch=expected_epoch)
    return request, expected_epoch is not None


def subscribe_request(channel: str, scope: str, start: Start) -> pb.SubscribeRequest:
    value: Any = start._value
    if isinstance(value, Position):
        value = pb.Position(epoch=value.epoch, sequence=value.sequence)
    return pb.SubscribeRequest(channel=channel, scope=scope, **{start._kind: value})


def published_from_proto(response: pb.PublishResponse) -> Published:
    position = position_from_proto(response.position) if response.HasField("position") else None
    return Published(position, response.duplicate)


def batch_from_proto(response: pb.PublishBatchResponse) -> list[Published]:
    return [published_from_proto(result) for result in response.results]
