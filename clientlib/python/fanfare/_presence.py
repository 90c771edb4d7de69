"""The state machine of a presence watch. It does no I/O; the clients feed it events and snapshots."""

from __future__ import annotations

import json
import time
from typing import Optional

from ._requests import check_join, presence_request
from ._retry import Backoff, logger
from .errors import FanfareError, is_permanent
from .events import Closed, Event, Gap
from .frames import Frame, Start, position_from_proto
from .presence import Member, PresenceUpdate
from .v1 import fanfare_pb2 as pb


def members_from_proto(response: pb.GetPresenceResponse) -> list[Member]:
    return [Member(member.name, member.info) for member in response.members]


class PresenceTracker:
    """Tracks a stream's members, and decides when they must be reloaded."""

    def __init__(self, channel: str, scope: str, join: Optional[Member], backoff: Backoff) -> None:
        check_join(join)
        self.request = presence_request(channel, scope)
        # The arguments of the subscription that follows each load.
        self.channel = "fanfare.presence." + channel
        self.scope = scope
        self.join = join
        self.start = Start.live()
        # The time.monotonic() at which to load the members, or None if they are current.
        self.reload_at: Optional[float] = 0.0
        self._backoff = backoff
        self._members: Optional[dict[str, str]] = None  # info by name

    def handle_snapshot(self, response: pb.GetPresenceResponse) -> Optional[PresenceUpdate]:
        self.start = Start.after(position_from_proto(response.position))
        self.reload_at = None
        return self._update({member.name: member.info for member in response.members})

    def handle_error(self, error: FanfareError) -> None:
        """Schedules another load, or raises the error if it is permanent."""
        if is_permanent(error, ever_accepted=self._members is not None):
            raise error
        logger.warning("presence watch on channel %r, scope %r: %s; retrying", self.request.channel, self.scope, error)
        self._schedule_reload()

    def handle_event(self, event: Event) -> Optional[PresenceUpdate]:
        if isinstance(event, Frame):
            self._backoff.reset()
            change = json.loads(event.payload)
            members = dict(self._members or {})
            members.update((member["name"], member["info"]) for member in change["joined"] + change["updated"])
            for name in change["left"]:
                members.pop(name, None)
            return self._update(members)
        if isinstance(event, (Gap, Closed)):
            self._schedule_reload()
        return None

    def _schedule_reload(self) -> None:
        # All watchers of a stream get the same Gap, so spread out their reloads.
        self.reload_at = time.monotonic() + self._backoff.next()

    def _update(self, current: dict[str, str]) -> Optional[PresenceUpdate]:
        if current == self._members:
            return None
        previous, self._members = self._members or {}, current
        members = [Member(name, info) for name, info in sorted(current.items())]
        return PresenceUpdate(
            members=members,
            joined=[member for member in members if member.name not in previous],
            updated=[member for member in members if previous.get(member.name, member.info) != member.info],
            left=sorted(previous.keys() - current.keys()),
        )
