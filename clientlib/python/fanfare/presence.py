"""The members of a stream."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Member:
    """A user who is present on a stream.

    Attributes:
        name: 1 to 255 bytes without control characters. With authentication, it is the subject
            of the member's token; leave it empty when joining.
        info: Up to 1,024 bytes without U+0000, often JSON. The member chooses it, so do not
            trust it.
    """

    name: str = ""
    info: str = ""


@dataclass(frozen=True)
class PresenceUpdate:
    """A stream's members, and the difference from the previous update. All lists are sorted by name.

    Attributes:
        members: The current members.
        joined: The new members. In the first update, every member has joined.
        updated: The members whose info changed.
        left: The names of the members that left.
    """

    members: Sequence[Member]
    joined: Sequence[Member]
    updated: Sequence[Member]
    left: Sequence[str]
