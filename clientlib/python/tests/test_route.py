"""Tests how calls move between replicas, against fake servers. Each test runs with both clients."""

from __future__ import annotations

import asyncio
import inspect
import queue
import socket
import threading
import time
import unittest
from collections.abc import Iterator
from typing import Any, Callable, Optional, TypeVar
from unittest import mock

import grpc

from fanfare import Client, FrameInput, Interrupted, OutcomeUnknown, Status, Subscribed, Task, aio
from fanfare._route import Outage, Outages, Route
from fanfare._targets import Targets
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc
from fanfare.v1 import task_pb2, task_pb2_grpc

from .helpers import TIMEOUT, eventually, reject, serve
from .test_resumption import subscribed

E = TypeVar("E")
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
WAIT_SECONDS = 0.02


class Replica(rpc.FanfareServiceServicer, task_pb2_grpc.TaskServiceServicer):
    """Streams the items that the test passes to `send`, and records requests."""

    def __init__(self, test: unittest.TestCase) -> None:
        self.health: Optional[bytes] = NOT_SERVING  # None answers NOT_FOUND
        self.checks: list[bytes] = []
        self.calls: list[queue.SimpleQueue[Any]] = []
        self.work_requests: list[task_pb2.WorkRequest] = []
        self.publishes = 0
        self.cancel_publishes = False
        self.target = serve(test, self, register=self._register)

    def _register(self, server: grpc.Server) -> None:
        task_pb2_grpc.add_TaskServiceServicer_to_server(self, server)
        handlers = {"Check": grpc.unary_unary_rpc_method_handler(self._check)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("grpc.health.v1.Health", handlers)])

    def send(self, item: Any) -> None:
        """Sends a response on every call, or ends every call with a (code, reason) pair."""
        for call in list(self.calls):
            call.put(item)

    def _check(self, request: bytes, context: Any) -> bytes:
        if request:  # the client sends an empty request only to open a connection
            self.checks.append(request)
        if self.health is None:
            context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
        return self.health or b""

    def _stream(self, first: Any, context: Any) -> Iterator[Any]:
        items: queue.SimpleQueue[Any] = queue.SimpleQueue()

        def end() -> None:
            self.calls.remove(items)
            items.put(None)

        self.calls.append(items)
        if not context.add_callback(end):
            end()
        yield first
        for item in iter(items.get, None):
            yield reject(context, *item) if isinstance(item, tuple) else item

    def Subscribe(self, request: pb.SubscribeRequest, context: Any) -> Iterator[Any]:
        return self._stream(subscribed(0, resumed=True), context)

    def Work(self, requests: Iterator[task_pb2.WorkRequest], context: Any) -> Iterator[Any]:
        def record() -> None:
            try:
                for request in requests:
                    self.work_requests.append(request)
            except grpc.RpcError:
                pass  # the call was canceled

        threading.Thread(target=record).start()
        started = task_pb2.WorkResponse()
        started.started.lease.seconds = 3600
        return self._stream(started, context)

    def Publish(self, request: Any, context: Any) -> pb.PublishResponse:
        self.publishes += 1
        if self.cancel_publishes:
            context.cancel()
        return pb.PublishResponse()

    def PublishPipeline(self, requests: Iterator[Any], context: Any) -> Iterator[pb.PublishPipelineResponse]:
        for request in requests:
            yield pb.PublishPipelineResponse(request_id=request.request_id, published=self.Publish(request, context))


def status(listening: bool) -> pb.SubscribeResponse:
    return pb.SubscribeResponse(status=pb.Status(listening=listening))


async def until(description: str, condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, description, lambda: bool(condition()))


class ThreadedRouteTest(unittest.IsolatedAsyncioTestCase):
    client_class: Any = Client

    def setUp(self) -> None:
        self.patch("fanfare._route.FIRST_CHECK_SECONDS", WAIT_SECONDS)
        self.patch("fanfare._route.MAX_CHECK_SECONDS", WAIT_SECONDS)
        self.patch("fanfare._route.CHECK_TIMEOUT_SECONDS", TIMEOUT)
        self.patch("random.randrange", lambda _: 0)  # every client starts on the first replica
        self.first, self.second, self.third = sorted((Replica(self) for _ in range(3)), key=lambda r: r.target)

    def patch(self, name: str, value: object) -> None:
        patcher = mock.patch(name, value)
        patcher.start()
        self.addCleanup(patcher.stop)

    def new_client(self, *replicas: Replica, **options: Any) -> Any:
        client = self.client_class([replica.target for replica in replicas], **options)
        self.addAsyncCleanup(self.call, client.close)
        return client

    async def call(self, method: Any, *arguments: Any, **options: Any) -> Any:
        if inspect.iscoroutinefunction(method):
            return await method(*arguments, **options)
        return await asyncio.to_thread(method, *arguments, **options)

    async def next_event(self, subscription: Any, kind: type[E]) -> E:
        read = subscription.__anext__() if self.client_class is aio.Client else self.call(next, subscription, None)
        event: E = await asyncio.wait_for(read, TIMEOUT)
        self.assertIsInstance(event, kind)
        return event

    async def subscribe(self, client: Any) -> Any:
        subscription = client.subscribe("c")
        await self.next_event(subscription, Subscribed)
        return subscription

    def work(self, client: Any, started: list[Task], finish: threading.Event) -> None:
        def handle(task: Task) -> None:
            started.append(task)
            finish.wait(TIMEOUT)

        self.addCleanup(finish.set)
        client.work("c", "g", handle if self.client_class is Client else lambda task: asyncio.to_thread(handle, task))

    async def test_subscriptions_move_to_the_replica_that_is_ready(self) -> None:
        self.third.health = SERVING
        client = self.new_client(self.first, self.second, self.third, backoff=(3600, 3600))
        subscriptions = [await self.subscribe(client) for _ in range(3)]
        self.first.send(status(False))

        async def follow(subscription: Any) -> None:
            await self.next_event(subscription, Status)
            error = (await self.next_event(subscription, Interrupted)).error
            self.assertEqual((error.code, error.reason), (grpc.StatusCode.UNAVAILABLE, "NOT_LISTENING"))
            await self.next_event(subscription, Subscribed)

        await asyncio.gather(*map(follow, subscriptions))
        self.assertEqual(len(self.third.calls), 3)
        self.assertEqual(self.third.checks[0], b"\x0a\x06stable")
        await until("the old calls have ended", lambda: not self.first.calls)
        await self.call(client.publish, "c", "", b"")
        self.assertEqual(self.first.publishes, 0)

    async def test_subscription_stays_unless_another_replica_is_ready(self) -> None:
        subscription = await self.subscribe(self.new_client(self.first, self.second))
        for self.second.health in (NOT_SERVING, None):
            self.second.checks.clear()
            self.first.send(status(False))
            await self.next_event(subscription, Status)
            recovered = asyncio.ensure_future(self.next_event(subscription, Status))
            await until("the client has checked repeatedly", lambda: len(self.second.checks) >= 3)
            self.first.send(status(True))
            self.assertTrue((await recovered).listening)

    async def test_subscription_stays_on_the_only_target(self) -> None:
        self.first.health = SERVING  # as from a proxy that has another replica
        subscription = await self.subscribe(self.new_client(self.first))
        self.first.send(status(False))
        await self.next_event(subscription, Status)
        asyncio.get_running_loop().call_later(10 * WAIT_SECONDS, self.first.send, status(True))
        await self.next_event(subscription, Status)
        self.assertEqual(self.first.checks, [])

    async def test_unread_subscription_does_not_move(self) -> None:
        self.second.health = SERVING
        client = self.new_client(self.first, self.second)
        subscription = await self.subscribe(client)
        self.first.send(status(False))
        await self.next_event(subscription, Status)
        self.first.send(status(True))
        await asyncio.sleep(10 * WAIT_SECONDS)  # the application is busy
        await self.call(client.publish, "c", "", b"")
        self.assertEqual((self.first.publishes, self.second.checks), (1, []))

    async def test_close_stops_the_checks(self) -> None:
        self.patch("fanfare._route.FIRST_CHECK_SECONDS", 3600)
        client = self.new_client(self.first, self.second)
        subscription = await self.subscribe(client)
        self.first.send(status(False))
        await self.next_event(subscription, Status)
        await self.call(client.close)
        self.assertNotIn("fanfare-health", [thread.name for thread in threading.enumerate()])
        others = asyncio.all_tasks() - {asyncio.current_task()}
        checks = [task for task in others if "_start_checks" in repr(task)]
        await until("the checks have stopped", lambda: all(task.done() for task in checks))

    async def test_busy_worker_moves_with_its_lease(self) -> None:
        self.second.health = SERVING
        started: list[Task] = []
        finish = threading.Event()
        self.work(self.new_client(self.first, self.second, backoff=(3600, 3600)), started, finish)
        await until("the worker has connected", lambda: self.first.calls)
        claim = task_pb2.WorkResponse()
        claim.claim.task.id, claim.claim.lease_token = 7, "token"
        self.first.send(claim)
        await until("the handler runs", lambda: started)
        self.first.send(task_pb2.WorkResponse(status=pb.Status(listening=False)))
        await until("the worker has moved", lambda: self.second.calls and not self.first.calls)
        finish.set()
        await until(
            "the worker has completed the task",
            lambda: any(request.complete.lease_token == "token" for request in self.second.work_requests),
        )

    async def test_token_failure_during_a_move_backs_off(self) -> None:
        self.second.health = SERVING
        token = mock.Mock(side_effect=["token", OSError, "token"])
        self.work(self.new_client(self.first, self.second, token=token), [], threading.Event())
        await until("the worker has connected", lambda: self.first.calls)
        with self.assertLogs("fanfare") as logs:
            self.first.send(task_pb2.WorkResponse(status=pb.Status(listening=False)))
            await until("the worker has moved", lambda: self.second.calls)
        self.assertIn("get token", logs.output[1])

    async def test_streams_resume_after_a_proxy_cancels_them(self) -> None:
        client = self.new_client(self.first, self.second)
        subscription = await self.subscribe(client)
        self.work(client, [], threading.Event())
        await until("both calls have started", lambda: len(self.first.calls) == 2)
        self.first.send((grpc.StatusCode.CANCELLED, ""))
        await self.next_event(subscription, Interrupted)
        await self.next_event(subscription, Subscribed)
        await until("both calls have resumed", lambda: len(self.second.calls) == 2)
        await self.call(client.publish, "c", "", b"")
        self.assertEqual(self.first.publishes, 0)

    async def test_publishes_that_a_proxy_cancels(self) -> None:
        async def publish(client: Any, key: Optional[str]) -> None:
            await self.call(client.publish, "c", "", b"", idempotency_key=key)

        async def publish_in_order(client: Any, key: Optional[str]) -> None:
            publisher = client.publisher()
            await self.call(publisher.publish, FrameInput("c", "", b"", idempotency_key=key))
            await self.call(publisher.flush)

        self.first.cancel_publishes = True
        for count, send in enumerate((publish, publish_in_order), 1):
            with self.assertRaises(OutcomeUnknown):
                await send(self.new_client(self.first, self.second), "")
            client = self.new_client(self.first, self.second)
            await send(client, None)
            await self.subscribe(client)
            self.assertEqual((self.first.publishes, self.second.publishes), (2 * count, count))
            self.assertEqual(self.first.calls, [])

    async def test_max_call_age_rebalances_without_cooldown(self) -> None:
        self.patch("random.choice", lambda targets: targets[-1])
        client = self.new_client(self.first, self.second, self.third)
        subscription = await self.subscribe(client)
        self.work(client, [], threading.Event())
        await until("both calls have started", lambda: len(self.first.calls) == 2)
        self.first.send((grpc.StatusCode.UNAVAILABLE, "MAX_CALL_AGE"))
        await self.next_event(subscription, Interrupted)
        await self.next_event(subscription, Subscribed)
        await until("both calls have resumed", lambda: len(self.third.calls) == 2)
        await self.call(client.publish, "c", "", b"")
        self.assertEqual(self.first.publishes, 1)

    async def test_first_subscription_waits_for_dns(self) -> None:
        self.patch("fanfare._targets.LOOKUP_WAIT_SECONDS", TIMEOUT)
        self.patch("fanfare._dns._uses_proxy", lambda *_: False)
        addresses = [self.first.target, self.second.target]
        self.patch("fanfare._dns.Name.look_up", lambda _: addresses)
        client = self.client_class("replicas.invalid:1")
        self.addAsyncCleanup(self.call, client.close)
        subscription = client.subscribe("c")
        await until("the call has started", lambda: self.first.calls or self.second.calls)
        await self.next_event(subscription, Subscribed)


class AioRouteTest(ThreadedRouteTest):
    client_class = aio.Client


class OutageTest(unittest.TestCase):
    """Drives the shared logic by hand. Each connection is the name of its target."""

    def start(self, *names: str) -> None:
        self.targets: Targets[str] = Targets(names, (), lambda target, _: target)
        self.started: list[Outage[str]] = []
        self.stop = mock.Mock()
        self.outages = Outages(self.targets, self.start_checks)

    def start_checks(self, outage: Outage[str]) -> Callable[[], object]:
        self.started.append(outage)
        return self.stop

    def new_route(self, seconds_down: float = 60.0) -> Route[str]:
        route = Route(self.targets, self.outages)
        route.connect()
        route.reading = True
        with mock.patch("fanfare._route.time") as clock:
            clock.monotonic.return_value = time.monotonic() - seconds_down
            route.handle_status(False, mock.Mock())
        return route

    def test_calls_share_checks_with_growing_waits(self) -> None:
        self.start("a", "b")
        routes = [self.new_route() for _ in range(3)]
        (outage,) = self.started
        for limit in (3, 6, 12, 24, 30, 30):
            self.assertTrue(limit * 2 / 3 <= outage.next_wait() <= limit)
            self.assertTrue(outage.begin_check())
        routes[0].handle_status(True, None)
        routes[1].handle_end(None)
        self.stop.assert_not_called()
        routes[2].close()
        self.stop.assert_called_once()

    def test_unread_call_does_not_hasten_the_check_for_a_new_outage(self) -> None:
        self.start("a", "b")
        routes = [self.new_route(), self.new_route(seconds_down=-TIMEOUT)]
        routes[0].reading = False
        self.assertFalse(self.started[0].begin_check())

    def test_candidate_is_in_cooldown_only_if_all_are(self) -> None:
        self.start("a", "b", "c")
        for failed, expected in (("b", {"c"}), ("c", {"b", "c"})):
            self.targets.fail_over(failed)
            self.assertEqual({self.targets.pick_random(exclude="a") for _ in range(100)}, expected)

    def test_max_call_age_uses_an_address_that_was_added_since(self) -> None:
        def look_up(*ips: str) -> None:
            found = [(socket.AF_INET, 0, 0, "", (ip, 1)) for ip in ips]
            with mock.patch("socket.getaddrinfo", return_value=found), mock.patch("fanfare._targets.LOOKUP_SECONDS", 0):
                self.targets.refresh()
                self.targets.lookup_done.wait()

        with mock.patch("fanfare._dns._uses_proxy", return_value=False):
            self.start("name:1")
        look_up("127.0.0.1", "127.0.0.2")
        routes = [self.new_route() for _ in range(200)]
        for route in routes:
            route.handle_end(mock.Mock(reason="MAX_CALL_AGE"))
        look_up("127.0.0.1", "127.0.0.2", "127.0.0.3")
        self.targets.fail_over("127.0.0.1:1")
        self.assertEqual({route.connect() for route in routes}, {"127.0.0.2:1", "127.0.0.3:1"})
