"""Stream state and history."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Optional

from .events import Gap, gap_from_proto
from .frames import Frame, Position, frame_from_proto, position_from_proto
from .v1 import fanfare_pb2 as pb


@dataclass(frozen=True)
class StreamState:
    """The state of a stream.

    A closed stream has discarded its frames, and the next publish reopens it. A sealed stream
    keeps its frames and rejects publishes. A stream is never both closed and sealed.

    Attributes:
        head: The stream's newest position. For a closed stream, it comes after the close and has
            sequence 0. A subscription that starts there waits for the stream to reopen.
        oldest: The sequence of the oldest retained frame, or ``head.sequence + 1`` if no frames
            are retained.
        created: When the stream was created, by the database's clock.
        updated: When the stream last changed, by the database's clock.
    """

    head: Position
    oldest: int
    closed: bool
    sealed: bool
    created: datetime.datetime
    updated: datetime.datetime


@dataclass(frozen=True)
class Page:
    """One page of a stream's retained frames, returned by `Client.read_frames`.

    Attributes:
        frames: Contiguous durable frames; empty if there are no more. An empty page can still have a gap.
        gap: Set if the read could not continue from the requested position.
        trimmed: True if the read skipped frames that are no longer retained.
        next: The position to pass as ``after`` to read the next page or to subscribe.
        head: The stream's newest position; 0-0 if the stream does not exist.
    """

    frames: Sequence[Frame]
    gap: Optional[Gap]
    trimmed: bool
    next: Position
    head: Position
    closed: bool
    sealed: bool


def state_from_proto(message: pb.Stream) -> StreamState:
    return StreamState(
        head=position_from_proto(message.head),
        oldest=message.oldest,
        closed=message.closed,
        sealed=message.sealed,
        created=message.created.ToDatetime(datetime.timezone.utc),
        updated=message.updated.ToDatetime(datetime.timezone.utc),
    )


def page_from_proto(request: pb.ReadFramesRequest, response: pb.ReadFramesResponse) -> Page:
    starts_at_oldest = response.HasField("gap") or not request.HasField("after")
    return Page(
        frames=[frame_from_proto(frame) for frame in response.frames],
        gap=gap_from_proto(response.gap) if response.HasField("gap") else None,
        # Sequences start at 1, so if nothing was trimmed, the first page's last sequence
        # equals its frame count. A higher sequence means that earlier frames are gone.
        trimmed=starts_at_oldest and response.next.sequence > len(response.frames),
        next=position_from_proto(response.next),
        head=position_from_proto(response.head),
        closed=response.closed,
        sealed=response.sealed,
    )
