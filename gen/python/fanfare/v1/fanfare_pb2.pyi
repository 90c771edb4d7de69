import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import field_mask_pb2 as _field_mask_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ErrorReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ERROR_REASON_UNSPECIFIED: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_FIELD: _ClassVar[ErrorReason]
    ERROR_REASON_KEY_CONFLICT: _ClassVar[ErrorReason]
    ERROR_REASON_EXPECTATION_FAILED: _ClassVar[ErrorReason]
    ERROR_REASON_OUTCOME_UNKNOWN: _ClassVar[ErrorReason]
    ERROR_REASON_STORE_UNAVAILABLE: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_LISTENING: _ClassVar[ErrorReason]
    ERROR_REASON_PUBLISH_QUEUE_FULL: _ClassVar[ErrorReason]
    ERROR_REASON_NOTIFICATION_QUEUE_FULL: _ClassVar[ErrorReason]
    ERROR_REASON_PARTLY_DUPLICATE: _ClassVar[ErrorReason]
    ERROR_REASON_SLOW_SUBSCRIBER: _ClassVar[ErrorReason]
    ERROR_REASON_DRAINING: _ClassVar[ErrorReason]
    ERROR_REASON_STREAM_NOT_FOUND: _ClassVar[ErrorReason]
    ERROR_REASON_SEQUENCE_EXHAUSTED: _ClassVar[ErrorReason]
    ERROR_REASON_INTERNAL: _ClassVar[ErrorReason]
    ERROR_REASON_LIMIT_REACHED: _ClassVar[ErrorReason]
    ERROR_REASON_DISK_FULL: _ClassVar[ErrorReason]
    ERROR_REASON_MAX_CALL_AGE: _ClassVar[ErrorReason]
    ERROR_REASON_EPHEMERAL_UNAVAILABLE: _ClassVar[ErrorReason]
    ERROR_REASON_UNAUTHENTICATED: _ClassVar[ErrorReason]
    ERROR_REASON_TOKEN_EXPIRED: _ClassVar[ErrorReason]
    ERROR_REASON_PERMISSION_DENIED: _ClassVar[ErrorReason]
    ERROR_REASON_TASK_NOT_OPEN: _ClassVar[ErrorReason]
    ERROR_REASON_TASK_NOT_FOUND: _ClassVar[ErrorReason]
    ERROR_REASON_TASK_NOT_REQUEUEABLE: _ClassVar[ErrorReason]
    ERROR_REASON_STREAM_SEALED: _ClassVar[ErrorReason]
    ERROR_REASON_STREAM_LOCKED: _ClassVar[ErrorReason]
    ERROR_REASON_STREAM_INCOMPLETE: _ClassVar[ErrorReason]

class GapReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GAP_REASON_UNSPECIFIED: _ClassVar[GapReason]
    GAP_REASON_TRIMMED: _ClassVar[GapReason]
    GAP_REASON_EPOCH_CHANGED: _ClassVar[GapReason]
    GAP_REASON_AHEAD: _ClassVar[GapReason]
    GAP_REASON_EPHEMERAL_MAYBE_MISSED: _ClassVar[GapReason]

class StreamOrder(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STREAM_ORDER_UNSPECIFIED: _ClassVar[StreamOrder]
    STREAM_ORDER_UPDATED: _ClassVar[StreamOrder]
    STREAM_ORDER_SUBSCRIBERS: _ClassVar[StreamOrder]
    STREAM_ORDER_BEHIND: _ClassVar[StreamOrder]
ERROR_REASON_UNSPECIFIED: ErrorReason
ERROR_REASON_INVALID_FIELD: ErrorReason
ERROR_REASON_KEY_CONFLICT: ErrorReason
ERROR_REASON_EXPECTATION_FAILED: ErrorReason
ERROR_REASON_OUTCOME_UNKNOWN: ErrorReason
ERROR_REASON_STORE_UNAVAILABLE: ErrorReason
ERROR_REASON_NOT_LISTENING: ErrorReason
ERROR_REASON_PUBLISH_QUEUE_FULL: ErrorReason
ERROR_REASON_NOTIFICATION_QUEUE_FULL: ErrorReason
ERROR_REASON_PARTLY_DUPLICATE: ErrorReason
ERROR_REASON_SLOW_SUBSCRIBER: ErrorReason
ERROR_REASON_DRAINING: ErrorReason
ERROR_REASON_STREAM_NOT_FOUND: ErrorReason
ERROR_REASON_SEQUENCE_EXHAUSTED: ErrorReason
ERROR_REASON_INTERNAL: ErrorReason
ERROR_REASON_LIMIT_REACHED: ErrorReason
ERROR_REASON_DISK_FULL: ErrorReason
ERROR_REASON_MAX_CALL_AGE: ErrorReason
ERROR_REASON_EPHEMERAL_UNAVAILABLE: ErrorReason
ERROR_REASON_UNAUTHENTICATED: ErrorReason
ERROR_REASON_TOKEN_EXPIRED: ErrorReason
ERROR_REASON_PERMISSION_DENIED: ErrorReason
ERROR_REASON_TASK_NOT_OPEN: ErrorReason
ERROR_REASON_TASK_NOT_FOUND: ErrorReason
ERROR_REASON_TASK_NOT_REQUEUEABLE: ErrorReason
ERROR_REASON_STREAM_SEALED: ErrorReason
ERROR_REASON_STREAM_LOCKED: ErrorReason
ERROR_REASON_STREAM_INCOMPLETE: ErrorReason
GAP_REASON_UNSPECIFIED: GapReason
GAP_REASON_TRIMMED: GapReason
GAP_REASON_EPOCH_CHANGED: GapReason
GAP_REASON_AHEAD: GapReason
GAP_REASON_EPHEMERAL_MAYBE_MISSED: GapReason
STREAM_ORDER_UNSPECIFIED: StreamOrder
STREAM_ORDER_UPDATED: StreamOrder
STREAM_ORDER_SUBSCRIBERS: StreamOrder
STREAM_ORDER_BEHIND: StreamOrder

class Position(_message.Message):
    __slots__ = ("epoch", "sequence")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    sequence: int
    def __init__(self, epoch: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("position", "payload", "content_type", "event_type", "headers", "created", "ephemeral")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    EVENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    EPHEMERAL_FIELD_NUMBER: _ClassVar[int]
    position: Position
    payload: bytes
    content_type: str
    event_type: str
    headers: _containers.ScalarMap[str, str]
    created: _timestamp_pb2.Timestamp
    ephemeral: bool
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., payload: _Optional[bytes] = ..., content_type: _Optional[str] = ..., event_type: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ..., created: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ephemeral: _Optional[bool] = ...) -> None: ...

class FrameInput(_message.Message):
    __slots__ = ("channel", "scope", "payload", "content_type", "event_type", "headers", "idempotency_key", "expected_sequence", "expected_epoch", "ephemeral", "generated_key", "seal")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    EVENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EPHEMERAL_FIELD_NUMBER: _ClassVar[int]
    GENERATED_KEY_FIELD_NUMBER: _ClassVar[int]
    SEAL_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    payload: bytes
    content_type: str
    event_type: str
    headers: _containers.ScalarMap[str, str]
    idempotency_key: str
    expected_sequence: int
    expected_epoch: int
    ephemeral: bool
    generated_key: bool
    seal: bool
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., payload: _Optional[bytes] = ..., content_type: _Optional[str] = ..., event_type: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ..., idempotency_key: _Optional[str] = ..., expected_sequence: _Optional[int] = ..., expected_epoch: _Optional[int] = ..., ephemeral: _Optional[bool] = ..., generated_key: _Optional[bool] = ..., seal: _Optional[bool] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("frame",)
    FRAME_FIELD_NUMBER: _ClassVar[int]
    frame: FrameInput
    def __init__(self, frame: _Optional[_Union[FrameInput, _Mapping]] = ...) -> None: ...

class PublishResponse(_message.Message):
    __slots__ = ("position", "duplicate")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    position: Position
    duplicate: bool
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., duplicate: _Optional[bool] = ...) -> None: ...

class PublishBatchRequest(_message.Message):
    __slots__ = ("frames",)
    FRAMES_FIELD_NUMBER: _ClassVar[int]
    frames: _containers.RepeatedCompositeFieldContainer[FrameInput]
    def __init__(self, frames: _Optional[_Iterable[_Union[FrameInput, _Mapping]]] = ...) -> None: ...

class PublishBatchResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PublishResponse]
    def __init__(self, results: _Optional[_Iterable[_Union[PublishResponse, _Mapping]]] = ...) -> None: ...

class PublishPipelineRequest(_message.Message):
    __slots__ = ("request_id", "frame", "more_frames", "independent_frames", "allow_incomplete_seal", "timeouts_ms")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    FRAME_FIELD_NUMBER: _ClassVar[int]
    MORE_FRAMES_FIELD_NUMBER: _ClassVar[int]
    INDEPENDENT_FRAMES_FIELD_NUMBER: _ClassVar[int]
    ALLOW_INCOMPLETE_SEAL_FIELD_NUMBER: _ClassVar[int]
    TIMEOUTS_MS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    frame: FrameInput
    more_frames: _containers.RepeatedCompositeFieldContainer[FrameInput]
    independent_frames: bool
    allow_incomplete_seal: bool
    timeouts_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, request_id: _Optional[int] = ..., frame: _Optional[_Union[FrameInput, _Mapping]] = ..., more_frames: _Optional[_Iterable[_Union[FrameInput, _Mapping]]] = ..., independent_frames: _Optional[bool] = ..., allow_incomplete_seal: _Optional[bool] = ..., timeouts_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class PublishPipelineResponse(_message.Message):
    __slots__ = ("request_id", "published", "error", "more_responses", "supports_independent_frames")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    MORE_RESPONSES_FIELD_NUMBER: _ClassVar[int]
    SUPPORTS_INDEPENDENT_FRAMES_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    published: PublishResponse
    error: Error
    more_responses: _containers.RepeatedCompositeFieldContainer[PublishPipelineResponse]
    supports_independent_frames: bool
    def __init__(self, request_id: _Optional[int] = ..., published: _Optional[_Union[PublishResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., more_responses: _Optional[_Iterable[_Union[PublishPipelineResponse, _Mapping]]] = ..., supports_independent_frames: _Optional[bool] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "reason", "field", "position", "retry_in")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    RETRY_IN_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: ErrorReason
    field: str
    position: Position
    retry_in: _duration_pb2.Duration
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[_Union[ErrorReason, str]] = ..., field: _Optional[str] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., retry_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class SubscribeRequest(_message.Message):
    __slots__ = ("channel", "scope", "oldest", "live", "after", "last", "resume_token", "join", "report_revocations")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    LIVE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    REPORT_REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    oldest: bool
    live: bool
    after: Position
    last: int
    resume_token: str
    join: Member
    report_revocations: bool
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., oldest: _Optional[bool] = ..., live: _Optional[bool] = ..., after: _Optional[_Union[Position, _Mapping]] = ..., last: _Optional[int] = ..., resume_token: _Optional[str] = ..., join: _Optional[_Union[Member, _Mapping]] = ..., report_revocations: _Optional[bool] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("name", "info")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    name: str
    info: str
    def __init__(self, name: _Optional[str] = ..., info: _Optional[str] = ...) -> None: ...

class SubscribeResponse(_message.Message):
    __slots__ = ("frames", "subscribed", "caught_up", "gap", "heartbeat", "status", "closed", "reconnect", "resume_token", "revocations")
    FRAMES_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBED_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    GAP_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    RECONNECT_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    frames: _containers.RepeatedCompositeFieldContainer[Frame]
    subscribed: Subscribed
    caught_up: CaughtUp
    gap: Gap
    heartbeat: Heartbeat
    status: Status
    closed: Closed
    reconnect: Reconnect
    resume_token: str
    revocations: RevocationReport
    def __init__(self, frames: _Optional[_Iterable[_Union[Frame, _Mapping]]] = ..., subscribed: _Optional[_Union[Subscribed, _Mapping]] = ..., caught_up: _Optional[_Union[CaughtUp, _Mapping]] = ..., gap: _Optional[_Union[Gap, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., status: _Optional[_Union[Status, _Mapping]] = ..., closed: _Optional[_Union[Closed, _Mapping]] = ..., reconnect: _Optional[_Union[Reconnect, _Mapping]] = ..., resume_token: _Optional[str] = ..., revocations: _Optional[_Union[RevocationReport, _Mapping]] = ...) -> None: ...

class Subscribed(_message.Message):
    __slots__ = ("head", "oldest", "resume_after", "resumed", "ephemeral", "closed", "sealed")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    RESUME_AFTER_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    EPHEMERAL_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    head: Position
    oldest: int
    resume_after: Position
    resumed: bool
    ephemeral: bool
    closed: bool
    sealed: bool
    def __init__(self, head: _Optional[_Union[Position, _Mapping]] = ..., oldest: _Optional[int] = ..., resume_after: _Optional[_Union[Position, _Mapping]] = ..., resumed: _Optional[bool] = ..., ephemeral: _Optional[bool] = ..., closed: _Optional[bool] = ..., sealed: _Optional[bool] = ...) -> None: ...

class CaughtUp(_message.Message):
    __slots__ = ("position",)
    POSITION_FIELD_NUMBER: _ClassVar[int]
    position: Position
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class Gap(_message.Message):
    __slots__ = ("reason", "requested", "oldest", "head", "resume_after")
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    RESUME_AFTER_FIELD_NUMBER: _ClassVar[int]
    reason: GapReason
    requested: Position
    oldest: int
    head: Position
    resume_after: Position
    def __init__(self, reason: _Optional[_Union[GapReason, str]] = ..., requested: _Optional[_Union[Position, _Mapping]] = ..., oldest: _Optional[int] = ..., head: _Optional[_Union[Position, _Mapping]] = ..., resume_after: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("position",)
    POSITION_FIELD_NUMBER: _ClassVar[int]
    position: Position
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class Status(_message.Message):
    __slots__ = ("listening",)
    LISTENING_FIELD_NUMBER: _ClassVar[int]
    listening: bool
    def __init__(self, listening: _Optional[bool] = ...) -> None: ...

class Closed(_message.Message):
    __slots__ = ("last", "sealed")
    LAST_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    last: Position
    sealed: bool
    def __init__(self, last: _Optional[_Union[Position, _Mapping]] = ..., sealed: _Optional[bool] = ...) -> None: ...

class Reconnect(_message.Message):
    __slots__ = ("resume_after", "retry_in")
    RESUME_AFTER_FIELD_NUMBER: _ClassVar[int]
    RETRY_IN_FIELD_NUMBER: _ClassVar[int]
    resume_after: Position
    retry_in: _duration_pb2.Duration
    def __init__(self, resume_after: _Optional[_Union[Position, _Mapping]] = ..., retry_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class SessionRequest(_message.Message):
    __slots__ = ("subscribe", "unsubscribe", "credit", "authenticate")
    SUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    AUTHENTICATE_FIELD_NUMBER: _ClassVar[int]
    subscribe: SessionSubscribe
    unsubscribe: SessionUnsubscribe
    credit: SessionCredit
    authenticate: SessionAuthenticate
    def __init__(self, subscribe: _Optional[_Union[SessionSubscribe, _Mapping]] = ..., unsubscribe: _Optional[_Union[SessionUnsubscribe, _Mapping]] = ..., credit: _Optional[_Union[SessionCredit, _Mapping]] = ..., authenticate: _Optional[_Union[SessionAuthenticate, _Mapping]] = ...) -> None: ...

class SessionSubscribe(_message.Message):
    __slots__ = ("subscription_id", "request", "credit")
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    subscription_id: int
    request: SubscribeRequest
    credit: int
    def __init__(self, subscription_id: _Optional[int] = ..., request: _Optional[_Union[SubscribeRequest, _Mapping]] = ..., credit: _Optional[int] = ...) -> None: ...

class SessionUnsubscribe(_message.Message):
    __slots__ = ("subscription_id",)
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    subscription_id: int
    def __init__(self, subscription_id: _Optional[int] = ...) -> None: ...

class SessionCredit(_message.Message):
    __slots__ = ("subscription_id", "bytes")
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    subscription_id: int
    bytes: int
    def __init__(self, subscription_id: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class SessionAuthenticate(_message.Message):
    __slots__ = ("token",)
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    token: str
    def __init__(self, token: _Optional[str] = ...) -> None: ...

class SessionResponse(_message.Message):
    __slots__ = ("frames", "subscribed", "caught_up", "gap", "heartbeat", "status", "closed", "reconnect", "unsubscribed", "ended", "authenticated", "resume_token", "credit_used", "revocations", "subscription_ids")
    FRAMES_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBED_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    GAP_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    RECONNECT_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBED_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    AUTHENTICATED_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CREDIT_USED_FIELD_NUMBER: _ClassVar[int]
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_IDS_FIELD_NUMBER: _ClassVar[int]
    frames: _containers.RepeatedCompositeFieldContainer[Frame]
    subscribed: Subscribed
    caught_up: CaughtUp
    gap: Gap
    heartbeat: Heartbeat
    status: Status
    closed: Closed
    reconnect: Reconnect
    unsubscribed: Unsubscribed
    ended: Ended
    authenticated: Authenticated
    resume_token: str
    credit_used: int
    revocations: RevocationReport
    subscription_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, frames: _Optional[_Iterable[_Union[Frame, _Mapping]]] = ..., subscribed: _Optional[_Union[Subscribed, _Mapping]] = ..., caught_up: _Optional[_Union[CaughtUp, _Mapping]] = ..., gap: _Optional[_Union[Gap, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., status: _Optional[_Union[Status, _Mapping]] = ..., closed: _Optional[_Union[Closed, _Mapping]] = ..., reconnect: _Optional[_Union[Reconnect, _Mapping]] = ..., unsubscribed: _Optional[_Union[Unsubscribed, _Mapping]] = ..., ended: _Optional[_Union[Ended, _Mapping]] = ..., authenticated: _Optional[_Union[Authenticated, _Mapping]] = ..., resume_token: _Optional[str] = ..., credit_used: _Optional[int] = ..., revocations: _Optional[_Union[RevocationReport, _Mapping]] = ..., subscription_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Unsubscribed(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Authenticated(_message.Message):
    __slots__ = ("expires",)
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    expires: _timestamp_pb2.Timestamp
    def __init__(self, expires: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class Ended(_message.Message):
    __slots__ = ("error",)
    ERROR_FIELD_NUMBER: _ClassVar[int]
    error: Error
    def __init__(self, error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("channel", "scope_prefix", "report_revocations")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_PREFIX_FIELD_NUMBER: _ClassVar[int]
    REPORT_REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope_prefix: str
    report_revocations: bool
    def __init__(self, channel: _Optional[str] = ..., scope_prefix: _Optional[str] = ..., report_revocations: _Optional[bool] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("changes", "synced", "heartbeat", "status", "reconnect", "revocations")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    SYNCED_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    RECONNECT_FIELD_NUMBER: _ClassVar[int]
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[WatchChange]
    synced: Synced
    heartbeat: Heartbeat
    status: Status
    reconnect: Reconnect
    revocations: RevocationReport
    def __init__(self, changes: _Optional[_Iterable[_Union[WatchChange, _Mapping]]] = ..., synced: _Optional[_Union[Synced, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., status: _Optional[_Union[Status, _Mapping]] = ..., reconnect: _Optional[_Union[Reconnect, _Mapping]] = ..., revocations: _Optional[_Union[RevocationReport, _Mapping]] = ...) -> None: ...

class WatchChange(_message.Message):
    __slots__ = ("frame", "scope", "stream_epoch")
    FRAME_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    STREAM_EPOCH_FIELD_NUMBER: _ClassVar[int]
    frame: Frame
    scope: str
    stream_epoch: int
    def __init__(self, frame: _Optional[_Union[Frame, _Mapping]] = ..., scope: _Optional[str] = ..., stream_epoch: _Optional[int] = ...) -> None: ...

class Synced(_message.Message):
    __slots__ = ("watch_id",)
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    watch_id: str
    def __init__(self, watch_id: _Optional[str] = ...) -> None: ...

class ConfirmWatchRequest(_message.Message):
    __slots__ = ("watch_id",)
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    watch_id: str
    def __init__(self, watch_id: _Optional[str] = ...) -> None: ...

class ConfirmWatchResponse(_message.Message):
    __slots__ = ("found",)
    FOUND_FIELD_NUMBER: _ClassVar[int]
    found: bool
    def __init__(self, found: _Optional[bool] = ...) -> None: ...

class ReadFramesRequest(_message.Message):
    __slots__ = ("channel", "scope", "after", "limit")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    after: Position
    limit: int
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., after: _Optional[_Union[Position, _Mapping]] = ..., limit: _Optional[int] = ...) -> None: ...

class ReadFramesResponse(_message.Message):
    __slots__ = ("frames", "gap", "next", "head", "closed", "sealed")
    FRAMES_FIELD_NUMBER: _ClassVar[int]
    GAP_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    frames: _containers.RepeatedCompositeFieldContainer[Frame]
    gap: Gap
    next: Position
    head: Position
    closed: bool
    sealed: bool
    def __init__(self, frames: _Optional[_Iterable[_Union[Frame, _Mapping]]] = ..., gap: _Optional[_Union[Gap, _Mapping]] = ..., next: _Optional[_Union[Position, _Mapping]] = ..., head: _Optional[_Union[Position, _Mapping]] = ..., closed: _Optional[bool] = ..., sealed: _Optional[bool] = ...) -> None: ...

class GetStreamRequest(_message.Message):
    __slots__ = ("channel", "scope")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ...) -> None: ...

class GetStreamResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: Stream
    def __init__(self, stream: _Optional[_Union[Stream, _Mapping]] = ...) -> None: ...

class Stream(_message.Message):
    __slots__ = ("channel", "scope", "head", "oldest", "closed", "subscribers", "created", "updated", "behind", "sealed")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBERS_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    UPDATED_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    head: Position
    oldest: int
    closed: bool
    subscribers: int
    created: _timestamp_pb2.Timestamp
    updated: _timestamp_pb2.Timestamp
    behind: int
    sealed: bool
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., head: _Optional[_Union[Position, _Mapping]] = ..., oldest: _Optional[int] = ..., closed: _Optional[bool] = ..., subscribers: _Optional[int] = ..., created: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., updated: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., behind: _Optional[int] = ..., sealed: _Optional[bool] = ...) -> None: ...

class ListStreamsRequest(_message.Message):
    __slots__ = ("channel", "page_size", "page_token", "search", "order")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    channel: str
    page_size: int
    page_token: str
    search: str
    order: StreamOrder
    def __init__(self, channel: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., search: _Optional[str] = ..., order: _Optional[_Union[StreamOrder, str]] = ...) -> None: ...

class ListStreamsResponse(_message.Message):
    __slots__ = ("streams", "next_page_token")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedCompositeFieldContainer[Stream]
    next_page_token: str
    def __init__(self, streams: _Optional[_Iterable[_Union[Stream, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class CloseStreamRequest(_message.Message):
    __slots__ = ("channel", "scope", "expected_epoch")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    expected_epoch: int
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., expected_epoch: _Optional[int] = ...) -> None: ...

class CloseStreamResponse(_message.Message):
    __slots__ = ("last", "already_closed")
    LAST_FIELD_NUMBER: _ClassVar[int]
    ALREADY_CLOSED_FIELD_NUMBER: _ClassVar[int]
    last: Position
    already_closed: bool
    def __init__(self, last: _Optional[_Union[Position, _Mapping]] = ..., already_closed: _Optional[bool] = ...) -> None: ...

class SealStreamRequest(_message.Message):
    __slots__ = ("channel", "scope")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ...) -> None: ...

class SealStreamResponse(_message.Message):
    __slots__ = ("last", "already_sealed")
    LAST_FIELD_NUMBER: _ClassVar[int]
    ALREADY_SEALED_FIELD_NUMBER: _ClassVar[int]
    last: Position
    already_sealed: bool
    def __init__(self, last: _Optional[_Union[Position, _Mapping]] = ..., already_sealed: _Optional[bool] = ...) -> None: ...

class Policy(_message.Message):
    __slots__ = ("channel", "prefix", "backlog", "retention_age", "stream_retention", "feed_backlog")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    RETENTION_AGE_FIELD_NUMBER: _ClassVar[int]
    STREAM_RETENTION_FIELD_NUMBER: _ClassVar[int]
    FEED_BACKLOG_FIELD_NUMBER: _ClassVar[int]
    channel: str
    prefix: bool
    backlog: int
    retention_age: _duration_pb2.Duration
    stream_retention: _duration_pb2.Duration
    feed_backlog: int
    def __init__(self, channel: _Optional[str] = ..., prefix: _Optional[bool] = ..., backlog: _Optional[int] = ..., retention_age: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., stream_retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., feed_backlog: _Optional[int] = ...) -> None: ...

class Bounds(_message.Message):
    __slots__ = ("backlog", "retention_age", "stream_retention")
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    RETENTION_AGE_FIELD_NUMBER: _ClassVar[int]
    STREAM_RETENTION_FIELD_NUMBER: _ClassVar[int]
    backlog: int
    retention_age: _duration_pb2.Duration
    stream_retention: _duration_pb2.Duration
    def __init__(self, backlog: _Optional[int] = ..., retention_age: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., stream_retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class GetPolicyRequest(_message.Message):
    __slots__ = ("channel", "prefix")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    channel: str
    prefix: bool
    def __init__(self, channel: _Optional[str] = ..., prefix: _Optional[bool] = ...) -> None: ...

class GetPolicyResponse(_message.Message):
    __slots__ = ("policy", "effective")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_FIELD_NUMBER: _ClassVar[int]
    policy: Policy
    effective: Bounds
    def __init__(self, policy: _Optional[_Union[Policy, _Mapping]] = ..., effective: _Optional[_Union[Bounds, _Mapping]] = ...) -> None: ...

class ListPoliciesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListPoliciesResponse(_message.Message):
    __slots__ = ("policies", "built_in")
    POLICIES_FIELD_NUMBER: _ClassVar[int]
    BUILT_IN_FIELD_NUMBER: _ClassVar[int]
    policies: _containers.RepeatedCompositeFieldContainer[Policy]
    built_in: Bounds
    def __init__(self, policies: _Optional[_Iterable[_Union[Policy, _Mapping]]] = ..., built_in: _Optional[_Union[Bounds, _Mapping]] = ...) -> None: ...

class SetPolicyRequest(_message.Message):
    __slots__ = ("policy", "update_mask")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    policy: Policy
    update_mask: _field_mask_pb2.FieldMask
    def __init__(self, policy: _Optional[_Union[Policy, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ...) -> None: ...

class SetPolicyResponse(_message.Message):
    __slots__ = ("effective",)
    EFFECTIVE_FIELD_NUMBER: _ClassVar[int]
    effective: Bounds
    def __init__(self, effective: _Optional[_Union[Bounds, _Mapping]] = ...) -> None: ...

class GetOutboxRequest(_message.Message):
    __slots__ = ("page_token",)
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    def __init__(self, page_token: _Optional[str] = ...) -> None: ...

class GetOutboxResponse(_message.Message):
    __slots__ = ("pending", "lag", "dead_letter_count", "dead_letters", "next_page_token")
    PENDING_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_COUNT_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    pending: int
    lag: _duration_pb2.Duration
    dead_letter_count: int
    dead_letters: _containers.RepeatedCompositeFieldContainer[DeadLetter]
    next_page_token: str
    def __init__(self, pending: _Optional[int] = ..., lag: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., dead_letter_count: _Optional[int] = ..., dead_letters: _Optional[_Iterable[_Union[DeadLetter, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class DeadLetter(_message.Message):
    __slots__ = ("id", "channel", "scope", "reason", "rejected", "resendable")
    ID_FIELD_NUMBER: _ClassVar[int]
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    RESENDABLE_FIELD_NUMBER: _ClassVar[int]
    id: int
    channel: str
    scope: str
    reason: str
    rejected: _timestamp_pb2.Timestamp
    resendable: bool
    def __init__(self, id: _Optional[int] = ..., channel: _Optional[str] = ..., scope: _Optional[str] = ..., reason: _Optional[str] = ..., rejected: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., resendable: _Optional[bool] = ...) -> None: ...

class GetReplicaRequest(_message.Message):
    __slots__ = ("search",)
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    search: str
    def __init__(self, search: _Optional[str] = ...) -> None: ...

class GetReplicaResponse(_message.Message):
    __slots__ = ("database", "awaited_stream_count", "awaited_streams")
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    AWAITED_STREAM_COUNT_FIELD_NUMBER: _ClassVar[int]
    AWAITED_STREAMS_FIELD_NUMBER: _ClassVar[int]
    database: str
    awaited_stream_count: int
    awaited_streams: _containers.RepeatedCompositeFieldContainer[AwaitedStream]
    def __init__(self, database: _Optional[str] = ..., awaited_stream_count: _Optional[int] = ..., awaited_streams: _Optional[_Iterable[_Union[AwaitedStream, _Mapping]]] = ...) -> None: ...

class AwaitedStream(_message.Message):
    __slots__ = ("channel", "scope", "subscribers")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBERS_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    subscribers: int
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., subscribers: _Optional[int] = ...) -> None: ...

class RevokeRequest(_message.Message):
    __slots__ = ("subject",)
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    subject: str
    def __init__(self, subject: _Optional[str] = ...) -> None: ...

class RevokeResponse(_message.Message):
    __slots__ = ("until",)
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    until: _timestamp_pb2.Timestamp
    def __init__(self, until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class Revocation(_message.Message):
    __slots__ = ("subject", "created", "until")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    subject: str
    created: _timestamp_pb2.Timestamp
    until: _timestamp_pb2.Timestamp
    def __init__(self, subject: _Optional[str] = ..., created: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class RevocationReport(_message.Message):
    __slots__ = ("listed", "incomplete", "newest")
    LISTED_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    listed: _containers.RepeatedCompositeFieldContainer[Revocation]
    incomplete: bool
    newest: _timestamp_pb2.Timestamp
    def __init__(self, listed: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ..., incomplete: _Optional[bool] = ..., newest: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ReadRevocationsRequest(_message.Message):
    __slots__ = ("cursor",)
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    cursor: str
    def __init__(self, cursor: _Optional[str] = ...) -> None: ...

class ReadRevocationsResponse(_message.Message):
    __slots__ = ("revocations", "cursor", "more", "newest_old", "restarted", "lost")
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NEWEST_OLD_FIELD_NUMBER: _ClassVar[int]
    RESTARTED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    revocations: _containers.RepeatedCompositeFieldContainer[Revocation]
    cursor: str
    more: bool
    newest_old: _timestamp_pb2.Timestamp
    restarted: bool
    lost: bool
    def __init__(self, revocations: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ..., cursor: _Optional[str] = ..., more: _Optional[bool] = ..., newest_old: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., restarted: _Optional[bool] = ..., lost: _Optional[bool] = ...) -> None: ...

class GetOldRevocationsRequest(_message.Message):
    __slots__ = ("subjects",)
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    subjects: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, subjects: _Optional[_Iterable[str]] = ...) -> None: ...

class GetOldRevocationsResponse(_message.Message):
    __slots__ = ("revocations",)
    REVOCATIONS_FIELD_NUMBER: _ClassVar[int]
    revocations: _containers.RepeatedCompositeFieldContainer[Revocation]
    def __init__(self, revocations: _Optional[_Iterable[_Union[Revocation, _Mapping]]] = ...) -> None: ...

class GetPresenceRequest(_message.Message):
    __slots__ = ("channel", "scope")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ...) -> None: ...

class GetPresenceResponse(_message.Message):
    __slots__ = ("members", "position")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    position: Position
    def __init__(self, members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class ReportPresenceRequest(_message.Message):
    __slots__ = ("holder", "sequence", "changes")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    holder: int
    sequence: int
    changes: _containers.RepeatedCompositeFieldContainer[PresenceChange]
    def __init__(self, holder: _Optional[int] = ..., sequence: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[PresenceChange, _Mapping]]] = ...) -> None: ...

class PresenceChange(_message.Message):
    __slots__ = ("channel", "scope", "member", "left")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    channel: str
    scope: str
    member: Member
    left: bool
    def __init__(self, channel: _Optional[str] = ..., scope: _Optional[str] = ..., member: _Optional[_Union[Member, _Mapping]] = ..., left: _Optional[bool] = ...) -> None: ...

class ReportPresenceResponse(_message.Message):
    __slots__ = ("rejected",)
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    rejected: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, rejected: _Optional[_Iterable[int]] = ...) -> None: ...
