"""Publish and subscribe to Fanfare streams, and enqueue and run tasks.

    from fanfare import Client

    with Client("127.0.0.1:7420") as client:
        client.publish("chat/messages", "room-1", b"hello")
        with client.subscribe("chat/messages", "room-1") as subscription:
            for frame in subscription.frames():
                print(frame.position, frame.payload)

A stream is identified by a channel and a scope. Subscriptions reconnect automatically and
yield each durable frame once, in order. `fanfare.aio` provides the same API for asyncio.

Only the names in ``fanfare.__all__`` and ``fanfare.aio.__all__``, and the generated code in
`fanfare.v1`, are stable. Import them from those modules.
"""

from .client import Client, PresenceWatch, Publisher, Subscription, Watch, Worker
from .errors import (
    ExpectationFailed,
    FanfareError,
    InvalidField,
    KeyConflict,
    OutcomeUnknown,
    OutOfOrder,
    StreamNotFound,
    StreamSealed,
    TaskNotOpen,
)
from .events import (
    CaughtUp,
    Closed,
    Event,
    Gap,
    GapError,
    GapReason,
    Interrupted,
    Status,
    Subscribed,
)
from .frames import FEED_CHANNEL, Frame, FrameInput, Position, Published, Source, Start
from .livemap import MapEntry, MapUpdate
from .presence import Member, PresenceUpdate
from .streams import Page, StreamState
from .tasks import Enqueued, PermanentFailure, RetryAfter, Task

__version__ = "0.11.0"

__all__ = [
    "FEED_CHANNEL",
    "CaughtUp",
    "Client",
    "Closed",
    "Enqueued",
    "Event",
    "ExpectationFailed",
    "FanfareError",
    "Frame",
    "FrameInput",
    "Gap",
    "GapError",
    "GapReason",
    "Interrupted",
    "InvalidField",
    "KeyConflict",
    "MapEntry",
    "MapUpdate",
    "Member",
    "OutOfOrder",
    "OutcomeUnknown",
    "Page",
    "PermanentFailure",
    "Position",
    "PresenceUpdate",
    "PresenceWatch",
    "Published",
    "Publisher",
    "RetryAfter",
    "Source",
    "Start",
    "Status",
    "StreamNotFound",
    "StreamSealed",
    "StreamState",
    "Subscribed",
    "Subscription",
    "Task",
    "TaskNotOpen",
    "Watch",
    "Worker",
    "__version__",
]
