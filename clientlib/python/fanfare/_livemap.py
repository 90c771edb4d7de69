"""The state machine of a watch. It does no I/O; a subscription makes its calls and feeds it responses."""

from __future__ import annotations

import threading
from types import MappingProxyType
from typing import Optional

from ._requests import watch_request
from ._resumption import BufferedEvent, CallState
from ._retry import Backoff
from .errors import FanfareError
from .events import Interrupted, Status
from .frames import frame_from_proto
from .livemap import MapEntry, MapUpdate
from .v1 import fanfare_pb2 as pb


class LiveMap(CallState):
    """Merges changes until the application takes them, so that a slow loop skips frames instead of lagging.

    `take` may run in another thread than the other methods.
    """

    method = "Watch"

    def __init__(self, channel: str, prefix: str, backoff: Backoff) -> None:
        super().__init__(f"watch of channel {channel!r}, prefix {prefix!r}", backoff)
        self._request = watch_request(channel, prefix)
        self._loading: dict[str, Optional[MapEntry]] = {}  # the current call's set, until Synced
        self._lock = threading.Lock()  # guards the fields below
        # The state as of the last update.
        self._entries: dict[str, MapEntry] = {}
        self._was_live = False
        # The changes since then, with None for a removal.
        self._pending: dict[str, Optional[MapEntry]] = {}
        self._live = False

    def next_request(self) -> pb.WatchRequest:
        self._begin_call()
        self._loading = {}
        return self._request

    def handle(self, response: pb.WatchResponse) -> list[BufferedEvent]:
        """Applies a response, and returns an event that only wakes the reader."""
        changes = {change.scope: _entry_from_proto(change) for change in response.changes}
        kind = response.WhichOneof("notice")
        if kind == "reconnect":
            self._handle_reconnect(response.reconnect)
        with self._lock:
            if not self._subscribed:
                self._loading.update(changes)
                if kind != "synced":
                    return []
                changes, self._loading = {**dict.fromkeys(self._entries), **self._loading}, {}
                self._pending, self._live = {}, True
                self._mark_subscribed()
            elif changes:  # every call sends a set, so only a later change is progress
                self._backoff.reset()
            for scope, entry in changes.items():
                if entry is None and scope not in self._entries:
                    self._pending.pop(scope, None)
                else:
                    self._pending[scope] = entry
            if kind == "status":
                self._live = response.status.listening
        return [BufferedEvent(Status(self._live), self.position)]

    def handle_end(
        self, error: Optional[FanfareError], refreshing_token: bool = False, at_once: bool = False
    ) -> Optional[Interrupted]:
        with self._lock:
            self._live = False
        return super().handle_end(error, refreshing_token, at_once)

    def take(self) -> Optional[MapUpdate]:
        """Returns the next update, or None if nothing has changed."""
        with self._lock:
            changed = {
                scope: entry
                for scope, entry in self._pending.items()
                if entry and (scope not in self._entries or self._entries[scope].position != entry.position)
            }
            removed = [scope for scope, entry in self._pending.items() if entry is None and scope in self._entries]
            update = MapUpdate(MappingProxyType(self._entries), list(changed), removed, self._live)
            self._entries.update(changed)
            for scope in removed:
                del self._entries[scope]
            was_live, self._was_live, self._pending = self._was_live, self._live, {}
        return update if changed or removed or update.live != was_live else None


def _entry_from_proto(change: pb.WatchChange) -> Optional[MapEntry]:
    if not change.HasField("frame"):
        return None
    return MapEntry(**vars(frame_from_proto(change.frame)), scope=change.scope, stream_epoch=change.stream_epoch)
