"""The newest frames of the streams under a scope prefix."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .frames import Frame, Position


@dataclass(frozen=True)
class MapEntry(Frame):
    """The newest stored frame of one stream.

    Attributes:
        scope: The stream's whole scope, including the prefix.
        stream_epoch: Changes when the stream is reopened, which restarts its sequence numbers. Unlike
            the position's epoch, it survives a restart of the database. While it stays the same, the
            difference between two sequence numbers counts the frames in between, such as unread messages.
    """

    position: Position
    scope: str
    stream_epoch: int


@dataclass(frozen=True)
class MapUpdate:
    """A live map, and the difference from the previous update.

    Attributes:
        entries: The current map, by scope. It is a read-only view, which changes when the watch yields
            its next update. Use ``dict(update.entries)`` to keep it or to pass it to another thread.
        changed: The scopes that are new or have another frame, in no particular order. In the first
            update, every scope has changed.
        removed: The scopes that are gone.
        live: False while the map may be out of date, because the watch is reconnecting or the server
            cannot reach its database.
    """

    entries: Mapping[str, MapEntry]
    changed: Sequence[str]
    removed: Sequence[str]
    live: bool
