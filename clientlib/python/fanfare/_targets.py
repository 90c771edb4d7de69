"""A client's server addresses, their cooldowns and their connections."""

from __future__ import annotations

import contextlib
import functools
import os
import random
import threading
import time
import weakref
from collections.abc import Sequence
from typing import Any, Callable, Generic, Optional, TypeVar, Union

import grpc

from ._dns import Name, Options, check_target, parse_name
from .errors import FanfareError, reduce_exception

# Keepalives detect a dead connection within 15 s, before the default publish timeout.
# Connection attempts time out after 5 s.
CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Recent grpcio versions apply this timeout to pings instead of keepalive_timeout_ms.
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    # A load balancer forgets a silent connection, and the next call then has an unknown outcome.
    ("grpc.keepalive_permit_without_calls", 1),
    # A fixed flow-control window limits the data that a paused subscription holds. By default,
    # grpc grows each call's window to tens of megabytes.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 5_000),
    ("grpc.max_reconnect_backoff_ms", 5_000),
    # With the global pool, a new client would inherit another client's reconnect
    # backoff.
    ("grpc.use_local_subchannel_pool", 1),
    # The server enforces the size limits.
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
)

# Proxies often allow only 100 concurrent HTTP/2 streams per connection (the minimum that
# RFC 9113 recommends), and grpc silently queues further calls. This limit leaves 10
# HTTP/2 streams for publishes.
MAX_SUBSCRIPTIONS_PER_CONNECTION = 90

# How long new calls avoid a target after a failure.
COOLDOWN_SECONDS = 30.0

# How often a client in use looks up its DNS name, normally and after a failure.
LOOKUP_SECONDS = 30.0
LOOKUP_AFTER_FAILURE_SECONDS = 1.0
# How long calls wait for a lookup if the client has no recent addresses.
LOOKUP_WAIT_SECONDS = 1.0
# How long unary calls have to finish on an address that the name no longer has.
REMOVED_TARGET_SECONDS = 120.0

Connection = TypeVar("Connection")


@functools.cache
def _prepare_for_forks() -> None:
    """Makes the first later fork create a channel, which never connects and is never closed.

    When the last channel closes, grpc shuts down on a background thread. A process that is
    forked during that shutdown inherits a held lock, and hangs when it creates a channel.
    Creating a channel waits for a shutdown in progress, and keeping it prevents another.
    """
    if hasattr(os, "register_at_fork"):  # Windows cannot fork
        os.register_at_fork(before=functools.cache(lambda: grpc.insecure_channel("127.0.0.1:1")))


class ClientClosed(ValueError):
    """The client was used after it was closed."""

    def __init__(self) -> None:
        super().__init__("the client is closed")

    __reduce__ = reduce_exception


class Targets(Generic[Connection]):
    """A thread-safe set of lazily created connections, one per target and group.

    A target is a server address. A group is a set of subscriptions that share a
    connection. Unary calls use the connection of group 0.

    Calls use the current target until it fails. The initial target is chosen at random to
    spread load. Publishes instead prefer the target that sorts first, so that one replica
    can commit the frames of all clients in large batches. This is called publish affinity.
    After a failure, a target is in cooldown: new calls avoid it unless all targets are in cooldown.

    If the only target is a DNS name with several addresses, those addresses replace it.
    """

    def __init__(
        self, targets: Union[str, Sequence[str]], options: Options, connect: Callable[[str, Options], Connection]
    ) -> None:
        self._targets = [targets] if isinstance(targets, str) else sorted(targets)
        if not self._targets:
            raise ValueError("a client needs at least one target, as in Client('127.0.0.1:7420')")
        for target in self._targets:
            check_target(target)
        self._configured = self._targets
        self._name = parse_name(self._targets[0], options) if len(self._targets) == 1 else None
        self._options = (*options, *CHANNEL_OPTIONS)
        self._connect = connect
        self.lookup_done = threading.Event()  # clear while a lookup runs
        self.lookup_done.set()
        self._pid: Optional[int] = None  # the process that first used the client
        self._lock = threading.Lock()  # guards the fields below
        self._connections: dict[tuple[str, int], Connection] = {}
        self._groups: list[weakref.WeakSet[Any]] = [weakref.WeakSet()]
        self._closed = False
        self._current = self._targets[random.randrange(len(self._targets))]
        self._avoid_until: dict[str, float] = {}
        self._removed_at: dict[str, float] = {}
        self._last_lookup = self._next_lookup = self._wait_until = float("-inf")

    def is_inherited(self) -> bool:
        """Reports whether the client was used before this process was forked."""
        return self._pid is not None and self._pid != os.getpid()

    def check_process(self) -> None:
        """Binds the client to this process, or raises if it is bound to another.

        A fork copies the client's sockets and locks but not its threads, so a call in the child
        could hang or disturb the parent's connection. Call this before taking a lock or waiting.
        """
        if self._pid is None:
            self._pid = os.getpid()
        elif self.is_inherited():
            raise RuntimeError(
                f"the client was used in process {self._pid} before a fork; create a new client in the child process"
            )

    def join(self, subscription: object) -> int:
        """Adds a subscription to the first group that has room, and returns the group."""
        with self._lock:
            for group, members in enumerate(self._groups):
                if len(members) < MAX_SUBSCRIPTIONS_PER_CONNECTION:
                    members.add(subscription)
                    return group
            self._groups.append(weakref.WeakSet([subscription]))
            return len(self._groups) - 1

    def leave(self, subscription: object, group: int) -> None:
        with self._lock:
            self._groups[group].discard(subscription)

    def explain_timeout(self, error: FanfareError, group: int = 0) -> FanfareError:
        """Adds a possible cause to the error of a call that got no response."""
        with self._lock:
            count = len(self._groups[group])
        if count == 0:
            return error
        return FanfareError(
            error.code,
            f"{error.message}; the connection may have reached a proxy's limit on concurrent"
            f" HTTP/2 streams (subscriptions: {count}); allow at least 100",
        )

    def needs_lookup(self) -> bool:
        """Reports whether the target is a DNS name without recent addresses, so that a call must `refresh` first."""
        if self._name is None:
            return False
        with self._lock:
            return time.monotonic() - self._last_lookup > 2 * LOOKUP_SECONDS or not self.lookup_done.is_set()

    def refresh(self) -> tuple[float, list[Connection]]:
        """Starts a DNS lookup in the background if one is due.

        Returns the seconds for which the caller should wait for ``lookup_done``, and the
        connections that it must close.
        """
        if self._name is None:
            return 0.0, []
        with self._lock:
            now = time.monotonic()
            unused = []
            if now >= self._next_lookup and self.lookup_done.is_set() and not self._closed:
                if now - self._last_lookup > 2 * LOOKUP_SECONDS:
                    self._wait_until = now + LOOKUP_WAIT_SECONDS
                self._last_lookup, self._next_lookup = now, now + LOOKUP_SECONDS
                # Python starts no threads at exit. The known addresses then stay in use.
                with contextlib.suppress(RuntimeError):
                    threading.Thread(target=self._look_up, args=(self._name,), name="fanfare-dns", daemon=True).start()
                    self.lookup_done.clear()
                unused = self._take_unused(now)
            return 0.0 if self.lookup_done.is_set() else max(0.0, self._wait_until - now), unused

    def _look_up(self, name: Name) -> None:
        addresses = name.look_up()
        with self._lock:
            if addresses is not None:
                targets = addresses or self._configured
                self._removed_at.update(dict.fromkeys(self._targets, time.monotonic()))
                self._removed_at = {t: at for t, at in self._removed_at.items() if t not in targets}
                self._avoid_until = {t: until for t, until in self._avoid_until.items() if t in targets}
                self._targets = targets
                if self._current not in targets:
                    self._current = random.choice(targets)
            self.lookup_done.set()

    def _take_unused(self, now: float) -> list[Connection]:
        """Forgets removed targets that no subscription or worker uses, and returns their connections."""
        expired = {target for target, at in self._removed_at.items() if now - at >= REMOVED_TARGET_SECONDS}
        expired -= {member.target for members in self._groups for member in members}
        for target in expired:
            del self._removed_at[target]
        return [self._connections.pop(key) for key in list(self._connections) if key[0] in expired]

    def current(
        self, group: int = 0, affinity: bool = False, preferred: Optional[str] = None
    ) -> tuple[str, Connection]:
        """Returns the target for a new call, and its connection.

        That is the first target not in cooldown: ``preferred``, then the others in sorted order.
        The order starts at the current target, unless a publish sets ``affinity``. If every
        target is in cooldown, the target with the oldest failure is used.
        """
        with self._lock:
            start = 0 if affinity else self._targets.index(self._current)
            order = self._targets[start:] + self._targets[:start]
            if preferred is not None and preferred in order:
                order.insert(0, preferred)
            now = time.monotonic()
            target = min(order, key=lambda t: max(now, self._avoid_until.get(t, now)))
            if not affinity and preferred is None:
                self._current = target
        return target, self.connection(target, group)

    def pick_random(self, exclude: str = "") -> Optional[str]:
        """Returns a target other than ``exclude``, if there is one. It is in cooldown only if they all are."""
        with self._lock:
            now = time.monotonic()
            others = [target for target in self._targets if target != exclude]
            available = [target for target in others if self._avoid_until.get(target, now) <= now]
            return random.choice(available or others) if others else None

    def connection(self, target: str, group: int = 0) -> Connection:
        with self._lock:
            if self._closed:
                raise ClientClosed
            if (target, group) not in self._connections:
                name_options = self._name.options if self._name and target not in self._configured else ()
                self._connections[target, group] = self._connect(target, (*self._options, *name_options))
                _prepare_for_forks()
            return self._connections[target, group]

    def fail_over(self, target: str) -> None:
        """Puts a failed target in cooldown and moves away from it, unless another call has already done so."""
        with self._lock:
            self._next_lookup = self._last_lookup + LOOKUP_AFTER_FAILURE_SECONDS
            self._avoid_until[target] = time.monotonic() + COOLDOWN_SECONDS
            if target == self._current:
                self._current = next((t for t in self._targets if t > target), self._targets[0])

    def end_cooldown(self, target: str) -> None:
        with self._lock:
            self._avoid_until.pop(target, None)

    def close(self) -> list[Connection]:
        """Prevents new connections and returns the existing ones for the caller to close."""
        with self._lock:
            self._closed = True
            connections = list(self._connections.values())
            self._connections.clear()
            return connections
