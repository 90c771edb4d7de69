"""Request validation, and conversion to and from protobuf messages."""

from __future__ import annotations

import datetime
import secrets
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Optional, Union

import grpc
from google.protobuf.duration_pb2 import Duration

from .errors import InvalidField
from .frames import SENDER_HEADER, FrameInput, Payload, Position, Published, Start, position_from_proto
from .presence import Member
from .tasks import MAX_DELAY_SECONDS, Task
from .v1 import fanfare_pb2 as pb
from .v1 import task_pb2

# The server truncates a task's error message to this many bytes.
_MAX_ERROR_BYTES = 4096


def publish_request(frame: FrameInput) -> tuple[pb.PublishRequest, bool]:
    """Returns the request and whether it is idempotent."""
    message = _frame_to_proto("frame", frame)
    return pb.PublishRequest(frame=message), message.idempotency_key != ""


def batch_request(frames: Iterable[FrameInput]) -> tuple[pb.PublishBatchRequest, bool]:
    """Returns the request and whether it is idempotent.

    A batch is idempotent if it has durable frames and each has an idempotency key. Its
    ephemeral frames need no key, because the server skips them when every durable frame
    is a duplicate.
    """
    messages = [_frame_to_proto(f"frames[{index}]", frame) for index, frame in enumerate(frames)]
    durable = [message for message in messages if not message.ephemeral]
    idempotent = bool(durable) and all(message.idempotency_key for message in durable)
    return pb.PublishBatchRequest(frames=messages), idempotent


def frames_in_request(request: object) -> Sequence[pb.FrameInput]:
    """Returns the frames that a request publishes, if any."""
    if isinstance(request, pb.PublishRequest):
        return [request.frame]
    return getattr(request, "frames", [])


def has_generated_key(request: object) -> bool:
    if isinstance(request, task_pb2.EnqueueRequest):
        return request.generated_key
    return any(frame.generated_key for frame in frames_in_request(request))


def _generate_key() -> str:
    return secrets.token_hex(16)


def _frame_to_proto(path: str, frame: FrameInput) -> pb.FrameInput:
    _check_frame(path, frame)
    key = frame.idempotency_key
    if key is None:
        key = "" if frame.ephemeral else _generate_key()
    return pb.FrameInput(
        channel=frame.channel,
        scope=frame.scope,
        payload=_encode_payload(f"{path}.payload", frame.payload),
        content_type=frame.content_type,
        event_type=frame.event_type,
        headers=_without_sender(frame.headers),
        idempotency_key=key,
        generated_key=frame.idempotency_key is None and not frame.ephemeral,
        expected_sequence=frame.expected_sequence,
        expected_epoch=frame.expected_epoch,
        ephemeral=frame.ephemeral,
        seal=frame.seal,
    )


def _check_frame(path: str, frame: FrameInput) -> None:
    """Validates the fields of a frame.

    Protobuf would silently convert some invalid values, and its errors do not name the field.
    """
    for name in ("channel", "scope", "content_type", "event_type"):
        _check_text(f"{path}.{name}", getattr(frame, name))
    _check_headers(f"{path}.", frame.headers)
    if frame.idempotency_key is not None:
        _check_text(f"{path}.idempotency_key", frame.idempotency_key)
    for name in ("expected_sequence", "expected_epoch"):
        number = getattr(frame, name)
        if number is not None:
            _check_number(f"{path}.{name}", number)


def _encode_payload(path: str, payload: Payload) -> bytes:
    if isinstance(payload, str):
        _check_text(path, payload)
        return payload.encode()
    if not isinstance(payload, (bytes, bytearray, memoryview)):
        raise TypeError(f"{path} must be bytes or str, not {type(payload).__name__}")
    return bytes(payload)


def _without_sender(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name != SENDER_HEADER}


def _check_headers(prefix: str, headers: object) -> None:
    if not isinstance(headers, Mapping):
        raise TypeError(f"{prefix}headers must be a mapping, not {type(headers).__name__}")
    for name, value in headers.items():
        _check_text(f"{prefix}headers", name)
        _check_text(f"{prefix}headers[{name!r}]", value)


def check_stream(channel: str, scope: str) -> None:
    """Checks that channel and scope are valid strings, because protobuf would treat None as empty."""
    _check_text("channel", channel)
    _check_text("scope", scope)


def check_join(join: Optional[Member]) -> None:
    if join is None:
        return
    if not isinstance(join, Member):
        raise TypeError(f"join must be a Member, such as Member(info=text), not {type(join).__name__}")
    _check_text("join.name", join.name)
    _check_text("join.info", join.info)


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


def revoke_request(subject: str) -> pb.RevokeRequest:
    _check_text("subject", subject)
    return pb.RevokeRequest(subject=subject)


def seal_request(channel: str, scope: str) -> pb.SealStreamRequest:
    check_stream(channel, scope)
    return pb.SealStreamRequest(channel=channel, scope=scope)


def get_stream_request(channel: str, scope: str) -> pb.GetStreamRequest:
    check_stream(channel, scope)
    return pb.GetStreamRequest(channel=channel, scope=scope)


def read_request(channel: str, scope: str, after: Union[Position, str, None], limit: int) -> pb.ReadFramesRequest:
    check_stream(channel, scope)
    if not isinstance(limit, int) or not 1 <= limit <= 1000:
        raise _invalid_field("limit", f"must be an int from 1 to 1000, got {limit!r}")
    position = None if after is None else _start_value(Start.after(after))
    return pb.ReadFramesRequest(channel=channel, scope=scope, after=position, limit=limit)


def presence_request(channel: str, scope: str) -> pb.GetPresenceRequest:
    check_stream(channel, scope)
    return pb.GetPresenceRequest(channel=channel, scope=scope)


def subscribe_request(channel: str, scope: str, start: Start, join: Optional[Member]) -> pb.SubscribeRequest:
    member = None if join is None else pb.Member(name=join.name, info=join.info)
    return pb.SubscribeRequest(channel=channel, scope=scope, join=member, **{start._kind: _start_value(start)})


def watch_request(channel: str, prefix: str) -> pb.WatchRequest:
    _check_text("channel", channel)
    _check_text("prefix", prefix)
    return pb.WatchRequest(channel=channel, scope_prefix=prefix)


def _start_value(start: Start) -> Any:
    value = start._value
    return pb.Position(epoch=value.epoch, sequence=value.sequence) if isinstance(value, Position) else value


def published_from_proto(response: pb.PublishResponse) -> Published:
    position = position_from_proto(response.position) if response.HasField("position") else None
    return Published(position, response.duplicate)


def batch_from_proto(response: pb.PublishBatchResponse) -> list[Published]:
    return [published_from_proto(result) for result in response.results]


def enqueue_request(
    payload: Payload,
    headers: Optional[Mapping[str, str]],
    delay: float,
    max_attempts: int,
    release_key_on_claim: bool,
    idempotency_key: Optional[str],
    **text_fields: str,
) -> task_pb2.EnqueueRequest:
    text_fields["idempotency_key"] = _generate_key() if idempotency_key is None else idempotency_key
    for name, value in text_fields.items():
        _check_text(name, value)
    _check_headers("", headers or {})
    if not isinstance(max_attempts, int) or not 1 <= max_attempts <= 1000:
        raise _invalid_field("max_attempts", f"must be an int from 1 to 1000, got {max_attempts!r}")
    return task_pb2.EnqueueRequest(
        payload=_encode_payload("payload", payload),
        headers=_without_sender(headers or {}),
        delay=_duration("delay", delay),
        max_attempts=max_attempts,
        release_key_on_claim=release_key_on_claim,
        generated_key=idempotency_key is None,
        **text_fields,
    )


def work_start(channel: str, group: str, lease: float, poll_interval: Optional[float]) -> task_pb2.WorkStart:
    _check_text("channel", channel)
    _check_text("group", group)
    return task_pb2.WorkStart(
        channel=channel,
        group=group,
        lease=_duration("lease", lease),
        poll_interval=_duration("poll_interval", poll_interval),
    )


def claim_request(task_id: int, lease: float) -> task_pb2.ClaimTaskRequest:
    _check_number("task_id", task_id)
    return task_pb2.ClaimTaskRequest(task_id=task_id, lease=_duration("lease", lease))


def complete_request(task_id: int, lease_token: str) -> task_pb2.CompleteTaskRequest:
    _check_claim(task_id, lease_token)
    return task_pb2.CompleteTaskRequest(task_id=task_id, lease_token=lease_token)


def extend_request(task_id: int, lease_token: str, lease: Optional[float]) -> task_pb2.ExtendTaskRequest:
    _check_claim(task_id, lease_token)
    return task_pb2.ExtendTaskRequest(task_id=task_id, lease_token=lease_token, lease=_duration("lease", lease))


def fail_request(
    task_id: int,
    lease_token: str,
    error: str = "",
    retry_after: Optional[float] = None,
    permanent: bool = False,
    release: bool = False,
) -> task_pb2.FailTaskRequest:
    _check_claim(task_id, lease_token)
    if (retry_after is not None) + permanent + release > 1:
        raise _invalid_field("retry", "allows only one of retry_after, permanent and release")
    # An oversized or malformed error message must not prevent the failure from being recorded.
    text = str(error).encode(errors="replace")[:_MAX_ERROR_BYTES].decode(errors="ignore")
    delay = _duration("retry_after", retry_after)
    request = task_pb2.FailTaskRequest(task_id=task_id, lease_token=lease_token, error=text, retry_after=delay)
    if permanent:
        request.permanent = True
    if release:
        request.release = True
    return request


def _check_claim(task_id: int, lease_token: str) -> None:
    _check_number("task_id", task_id)
    _check_text("lease_token", lease_token)


def _duration(path: str, seconds: Optional[float]) -> Optional[Duration]:
    if seconds is None:
        return None
    if not isinstance(seconds, (int, float)):
        raise TypeError(f"{path} must be a number of seconds, not {type(seconds).__name__}")
    if not 0 <= seconds <= MAX_DELAY_SECONDS:
        raise _invalid_field(path, f"must not be negative or exceed 365 days, got {seconds} s")
    duration = Duration()
    duration.FromNanoseconds(round(seconds * 1e9))
    return duration


def task_from_proto(claim: task_pb2.TaskClaim) -> Task:
    task = claim.task
    return Task(
        id=task.id,
        channel=task.channel,
        group=task.group,
        payload=task.payload,
        content_type=task.content_type,
        headers=dict(task.headers),
        unique_key=task.unique_key,
        attempt=task.attempt,
        max_attempts=task.max_attempts,
        last_error=task.last_error,
        created=task.created.ToDatetime(datetime.timezone.utc),
        lease_token=claim.lease_token,
    )
