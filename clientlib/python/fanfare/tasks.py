"""Tasks, and the exceptions that a task handler raises to control retries."""

from __future__ import annotations

import datetime
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field

from .errors import reduce_exception

MAX_DELAY_SECONDS = 365 * 24 * 3600


@dataclass(frozen=True)
class Enqueued:
    """The result of an enqueue.

    If ``duplicate`` is true, nothing was stored, and ``task_id`` identifies the unfinished
    task with the same unique key, or the task of the first call with your idempotency key.
    With your own idempotency key, a retry of this call also sets ``duplicate``.
    """

    task_id: int
    duplicate: bool


@dataclass(frozen=True)
class Task:
    """A claimed task.

    Attributes:
        unique_key: Empty if the task was enqueued with ``release_key_on_claim``.
        attempt: The number of this attempt, starting at 1.
        last_error: The error of the most recent failed attempt, or empty.
        created: When the task was enqueued, in UTC.
        lease_token: Proves that the caller holds the task's current lease. Pass it to
            `complete_task`, `fail_task`, `extend_task` or the SQL function ``complete_task``.
        cancel_event: Set when the handler times out, or the worker loses the lease or stops waiting
            for the handler. The handler should then exit; its result is ignored. If it is
            still running 10 s later, the worker logs it and gives its slot to another task.
    """

    id: int
    channel: str
    group: str
    payload: bytes
    content_type: str
    headers: Mapping[str, str]
    unique_key: str
    attempt: int
    max_attempts: int
    last_error: str
    created: datetime.datetime
    lease_token: str = field(repr=False)
    cancel_event: threading.Event = field(default_factory=threading.Event, repr=False, compare=False)

    @property
    def canceled(self) -> bool:
        """Whether ``cancel_event`` is set."""
        return self.cancel_event.is_set()


class PermanentFailure(Exception):
    """Raise this in a handler to fail the task permanently, even if it has attempts left."""


class RetryAfter(Exception):
    """Raise this in a handler to fail the attempt and retry in ``seconds`` (up to 365 days).

    The worker logs it only on the last attempt, after which the task is dead.
    """

    def __init__(self, seconds: float, message: str = "") -> None:
        if not 0 <= seconds <= MAX_DELAY_SECONDS:
            raise ValueError(f"seconds must be from 0 to {MAX_DELAY_SECONDS}, got {seconds}")
        super().__init__(message or f"retry in {seconds:g} s")
        self.seconds = seconds

    __reduce__ = reduce_exception
