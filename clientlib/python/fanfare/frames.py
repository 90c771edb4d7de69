"""Frames, positions and start points."""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Optional, Union

from .v1 import fanfare_pb2 as pb

Payload = Union[bytes, bytearray, memoryview, str]

FEED_CHANNEL = "fanfare.feed"
"""The channel of the feeds. The scope is the name of the channel whose frames are copied."""

_UNIX_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)

_POSITION = re.compile(r"(0|[1-9][0-9]{0,18})-(0|[1-9][0-9]{0,18})", re.ASCII)

# The server sets this header, and rejects a request that contains it.
SENDER_HEADER = "fanfare.sender"


@dataclass(frozen=True)
class Position:
    """A position in a stream. Subscribing after a position starts with the next frame.

    Compare positions only for equality: the epoch is opaque, and may change between frames
    after a database restart. Save ``str(position)`` to resume later. The zero value,
    ``Position()``, is the position of a stream to which nothing has ever been published.
    """

    epoch: int = 0
    sequence: int = 0

    def __post_init__(self) -> None:
        if not (0 <= self.epoch < 1 << 63 and 0 <= self.sequence < 1 << 63):
            raise ValueError(f"{self}: epoch and sequence must be from 0 to 2^63-1")

    def __str__(self) -> str:
        return f"{self.epoch}-{self.sequence}"

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parses "EPOCH-SEQUENCE". Raises ValueError for any other format."""
        match = _POSITION.fullmatch(text)
        if match is None:
            raise ValueError(f"invalid position {text!r}: expected EPOCH-SEQUENCE, two decimal numbers")
        return cls(int(match[1]), int(match[2]))


@dataclass(frozen=True)
class Start:
    """The start point of a subscription. Create one with a class method."""

    _kind: str
    _value: Union[bool, int, Position]

    @classmethod
    def oldest(cls) -> Start:
        """Starts with the oldest retained frame."""
        return cls("oldest", True)

    @classmethod
    def live(cls) -> Start:
        """Starts with the next frame published."""
        return cls("live", True)

    @classmethod
    def after(cls, position: Union[Position, str]) -> Start:
        """Starts with the frame after ``position``."""
        if isinstance(position, str):
            position = Position.parse(position)
        elif not isinstance(position, Position):
            # Protobuf would treat None as unset and replay the whole backlog.
            raise TypeError(f"position must be a Position or str, not {type(position).__name__}")
        return cls("after", position)

    @classmethod
    def last(cls, frames: int) -> Start:
        """Starts with up to ``frames`` of the most recent frames."""
        if not isinstance(frames, int):
            raise TypeError(f"the number of frames must be an int, not {type(frames).__name__}")
        if not 0 <= frames < 1 << 64:
            raise ValueError(f"the number of frames must be from 0 to 2^64-1, got {frames}")
        return cls("last", frames)


@dataclass(frozen=True)
class Source:
    """The scope and position at which a feed's frame was published.

    For a marker frame, whose event type is "fanfare.source_sealed" or
    "fanfare.source_closed", ``position`` is the stream's final position.
    """

    scope: str
    position: Position


@dataclass(frozen=True)
class Frame:
    """A delivered frame.

    ``position`` is None for an ephemeral frame, which cannot be replayed. ``created`` is
    when the frame was published, according to the database's clock. Do not use it for
    ordering.
    """

    position: Optional[Position]
    payload: bytes
    content_type: str
    event_type: str
    headers: Mapping[str, str]
    created: datetime.datetime
    ephemeral: bool

    @property
    def source(self) -> Optional[Source]:
        """Where a feed's frame was published, or None for frames of other streams."""
        position = self.headers.get("fanfare.position")
        return None if position is None else Source(self.headers["fanfare.scope"], Position.parse(position))

    @property
    def sender(self) -> str:
        """The subject of the publisher's token, which the server has verified.

        It is empty if the frame was published through SQL, without a token, or with a token
        that has no subject. The value comes from the header ``fanfare.sender``. Publishing
        and enqueuing omit that header, so ``headers`` can be passed on.
        """
        return self.headers.get(SENDER_HEADER, "")


class _Required:
    def __repr__(self) -> str:
        return "<required>"


# The default of a required argument that follows an optional one.
REQUIRED: Any = _Required()


@dataclass(frozen=True)
class FrameInput:
    """A frame to publish.

    Attributes:
        payload: A bytes-like object, or a str, which is encoded as UTF-8. It is required, but may be empty.
        idempotency_key: None generates a random key; "" publishes without one.
        expected_sequence: Publish only if the stream's newest position has this sequence
            number. Use 0 for a stream that has no frames yet.
        expected_epoch: Publish only if the stream's newest position also has this epoch.
        ephemeral: Deliver without storing. Cannot be combined with ``idempotency_key``,
            ``expected_sequence`` or ``expected_epoch``.
        seal: Seal the stream atomically with this frame, which must be durable.
    """

    channel: str
    scope: str = ""
    payload: Payload = REQUIRED
    content_type: str = ""
    event_type: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    idempotency_key: Optional[str] = None
    expected_sequence: Optional[int] = None
    expected_epoch: Optional[int] = None
    ephemeral: bool = False
    seal: bool = False

    def __post_init__(self) -> None:
        # Otherwise publish("news", "hello") would store an empty frame in the scope "hello".
        if self.payload is REQUIRED:
            raise TypeError('payload is required; it follows the channel and the scope, and may be b""')


@dataclass(frozen=True)
class Published:
    """The result of publishing a frame.

    ``position`` is None for an ephemeral frame. If ``duplicate`` is true, the idempotency
    key was already used and ``position`` is that of the original frame.
    """

    position: Optional[Position]
    duplicate: bool


def position_from_proto(message: pb.Position) -> Position:
    return Position(message.epoch, message.sequence)


def frame_from_proto(message: pb.Frame) -> Frame:
    # This runs for every frame. Copying an empty map and Timestamp.ToDatetime are both slow.
    headers, created = message.headers, message.created
    return Frame(
        position=None if message.ephemeral else position_from_proto(message.position),
        payload=message.payload,
        content_type=message.content_type,
        event_type=message.event_type,
        headers=dict(headers) if headers else {},
        created=_UNIX_EPOCH + datetime.timedelta(0, created.seconds, created.nanos // 1000),
        ephemeral=message.ephemeral,
    )
