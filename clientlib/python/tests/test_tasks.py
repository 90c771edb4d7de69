"""Tests the task API and the worker against a real server, with both the threaded and the asyncio client."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import io
import logging
import queue
import re
import subprocess
import tempfile
import threading
import time
import unittest
from typing import Any, Callable
from unittest import mock

import grpc

from fanfare import (
    Client,
    Enqueued,
    FrameInput,
    InvalidField,
    OutcomeUnknown,
    PermanentFailure,
    RetryAfter,
    Task,
    TaskNotOpen,
    aio,
)
from fanfare.errors import FanfareError
from fanfare.v1 import task_pb2 as pb
from fanfare.v1.task_pb2_grpc import TaskServiceStub

from .helpers import TIMEOUT, Proxy, Server, eventually, server_binary


class ThreadedTest(unittest.TestCase):
    server: Server

    @classmethod
    def setUpClass(cls) -> None:
        cls.server = Server()
        cls.addClassCleanup(cls.server.close)

    def setUp(self) -> None:
        self.group = self.id()
        self.proxy = Proxy(self.server.port)
        self.addCleanup(self.proxy.close)
        self.client = self.connect(self.proxy.target)
        self.addCleanup(self.client.close)
        self.started_tasks: queue.Queue[Task] = queue.Queue()
        self.finish = threading.Event()
        self.addCleanup(self.finish.set)

    def connect(self, target: str, **options: Any) -> Any:
        return Client(target, backoff=(0.01, 0.1), **options)

    def adapt_handler(self, handler: Callable[[Task], object]) -> Any:
        return handler

    def start_worker(self, handler: Callable[[Task], object], lease: float = 3600, **options: Any) -> Any:
        worker = self.client.work(
            "c", self.group, self.adapt_handler(handler), lease=lease, poll_interval=0.05, **options
        )
        self.addCleanup(worker.wait)
        self.addCleanup(worker.close)
        return worker

    def enqueue(self, payload: bytes = b"", **options: Any) -> Any:
        return self.client.enqueue("c", self.group, payload, **options)

    def blocking_handler(self, task: Task) -> None:
        self.started_tasks.put(task)
        eventually("the handler may return", lambda: self.finish.is_set() or task.canceled)

    def stuck_handler(self, task: Task) -> None:
        """Ignores cancellation."""
        self.started_tasks.put(task)
        self.finish.wait()

    def capture_logs(self) -> Callable[[str], None]:
        """Returns a function that waits for a log message that matches a regular expression."""
        self.logs = io.StringIO()
        logger, handler = logging.getLogger("fanfare"), logging.StreamHandler(self.logs)
        logger.addHandler(handler)
        self.addCleanup(logger.removeHandler, handler)
        return lambda pattern: eventually(
            f"{pattern} is logged", lambda: bool(re.search(pattern, self.logs.getvalue()))
        )

    def cancel(self, task: Task) -> None:
        with grpc.insecure_channel(self.server.target) as channel:
            TaskServiceStub(channel).CancelTask(pb.CancelTaskRequest(task_id=task.id))

    def stored_tasks(self) -> list[pb.Task]:
        with grpc.insecure_channel(self.server.target) as channel:
            request = pb.ListTasksRequest(channel="c", group=self.group)
            return list(TaskServiceStub(channel).ListTasks(request).tasks)

    def states(self) -> list[str]:
        """Returns each task's state and attempt count, such as "RUNNING 1"."""
        return [f"{pb.TaskState.Name(task.state).split('_')[-1]} {task.attempt}" for task in self.stored_tasks()]

    def wait_for_states(self, *states: str) -> None:
        eventually(f"the tasks are {states}", lambda: self.states() == list(states))

    def test_unary_calls(self) -> None:
        options = {"content_type": "a/b", "headers": {"h": "v"}, "max_attempts": 3, "unique_key": "k"}
        task_id = self.enqueue(b"\xff", delay=3600, **options).task_id
        self.assertGreater(self.stored_tasks()[0].due.seconds, time.time() + 3000)
        self.assertEqual(self.enqueue(unique_key="k"), Enqueued(task_id, True))
        first = self.client.claim_task(task_id)
        self.assertEqual({name: getattr(first, name) for name in options}, options)
        self.client.extend_task(task_id, first.lease_token, lease=7200)
        self.assertGreater(self.stored_tasks()[0].due.seconds, time.time() + 6000)
        self.client.fail_task(task_id, first.lease_token, "failed")
        second = self.client.claim_task(task_id)
        self.assertEqual((second.payload, second.attempt, second.last_error), (b"\xff", 2, "failed"))
        self.assertRaises(TaskNotOpen, self.client.complete_task, task_id, first.lease_token)
        self.client.complete_task(task_id, second.lease_token)
        self.assertEqual(self.states(), ["COMPLETED 2"])
        task_id = self.enqueue(unique_key="k", release_key_on_claim=True).task_id
        self.assertEqual(self.client.claim_task(task_id).unique_key, "")

    def test_invalid_arguments(self) -> None:
        self.assertRaisesRegex(TypeError, "payload", self.enqueue, 7)
        self.assertRaisesRegex(InvalidField, "delay", self.enqueue, delay=float("nan"))
        self.assertRaisesRegex(InvalidField, "retry", self.client.fail_task, 1, "token", permanent=True, release=True)
        self.assertRaisesRegex(ValueError, "concurrency", self.start_worker, self.blocking_handler, concurrency=0)
        self.assertRaisesRegex(ValueError, "handler_timeout", self.start_worker, print, handler_timeout=0)
        self.assertRaisesRegex(InvalidField, "group", self.client.work("c", "", self.blocking_handler).wait)

    def test_enqueue_is_not_resent(self) -> None:
        def cut_after_commit() -> None:
            self.wait_for_states("WAITING 0", "WAITING 0")
            self.proxy.cut()
            self.proxy.drop_responses = False

        self.enqueue()
        self.proxy.drop_responses = True
        threading.Thread(target=cut_after_commit).start()
        self.assertRaises(OutcomeUnknown, self.enqueue, idempotency_key="")
        self.assertEqual(len(self.stored_tasks()), 2)

    def test_concurrency(self) -> None:
        for _ in range(8):
            self.enqueue()
        self.start_worker(self.blocking_handler, concurrency=3)
        eventually("three handlers run", lambda: self.started_tasks.qsize() == 3)
        self.assertCountEqual(self.states(), ["RUNNING 1"] * 3 + ["WAITING 0"] * 5)
        self.finish.set()
        self.wait_for_states(*["COMPLETED 1"] * 8)

    def test_handler_errors(self) -> None:
        errors = [PermanentFailure("bad"), RetryAfter(3600), RetryAfter(0), ValueError("\ud800" + "x" * (8 << 20))]

        def handler(task: Task) -> None:
            raise errors[task.payload[0]]

        for index, attempts in enumerate((2, 2, 2, 1)):
            self.enqueue(bytes([index]), max_attempts=attempts)
        self.start_worker(handler)
        self.wait_for_states("DEAD 1", "WAITING 1", "DEAD 2", "DEAD 1")
        self.assertGreater(self.stored_tasks()[1].due.seconds, time.time() + 3000)
        self.assertRegex(self.stored_tasks()[3].last_error, r"^ValueError: \?x+$")

    def test_worker_extends_lease(self) -> None:
        # On a busy machine the short lease can expire before it is extended, so allow many attempts.
        self.enqueue(max_attempts=1000)
        self.start_worker(lambda task: task.cancel_event.wait(0.7), lease=0.3)
        eventually("the slow task has completed", lambda: self.stored_tasks()[0].state == pb.TASK_STATE_COMPLETED)

    def test_completion_outside_worker_cancels_handler_without_warnings(self) -> None:
        self.enqueue()
        with mock.patch("fanfare._worker.logger") as logger:
            self.start_worker(self.blocking_handler, lease=9)
            task = self.started_tasks.get(timeout=TIMEOUT)
            self.client.complete_task(task.id, task.lease_token)
            self.assertTrue(task.cancel_event.wait(TIMEOUT))
        logger.warning.assert_not_called()
        self.finish.set()
        self.enqueue()
        self.wait_for_states("COMPLETED 1", "COMPLETED 1")

    def test_canceled_task_is_logged_at_completion(self) -> None:
        wait_for_log = self.capture_logs()
        self.enqueue()
        self.start_worker(self.blocking_handler)
        self.cancel(self.started_tasks.get(timeout=TIMEOUT))
        self.finish.set()
        wait_for_log("lease lost.*is canceled")

    def test_returned_exception_or_unstarted_work_fails_attempt(self) -> None:
        async def stream() -> Any:
            yield

        wait_for_log = self.capture_logs()
        coroutine = asyncio.sleep(0)
        self.addCleanup(coroutine.close)
        results = [PermanentFailure("bad"), ValueError, (n for n in [1]), stream(), coroutine, False]
        for index in range(len(results)):
            self.enqueue(bytes([index]), max_attempts=1 if index else 2)
        self.start_worker(lambda task: results[task.payload[0]])
        self.wait_for_states(*["DEAD 1"] * 5, "COMPLETED 1")
        wait_for_log("returned a generator")

    def test_handler_that_checks_canceled_does_its_work(self) -> None:
        self.enqueue()
        self.start_worker(lambda task: None if task.canceled else self.finish.set())
        self.wait_for_states("COMPLETED 1")
        self.assertTrue(self.finish.is_set())

    def test_payload_is_required(self) -> None:
        for call in (self.client.enqueue, self.client.publish, FrameInput):
            with self.assertRaisesRegex(TypeError, "payload"):
                call("c", "hello")
        self.client.publish(self.group, payload="the scope is still optional")

    def test_handler_timeout_fails_attempt(self) -> None:
        self.capture_logs()
        self.enqueue(max_attempts=1)
        self.enqueue(max_attempts=1)
        self.start_worker(self.blocking_handler, handler_timeout=0.05)
        self.wait_for_states("DEAD 1", "DEAD 1")
        self.assertIn("timed out after 0.05 s", self.stored_tasks()[0].last_error)
        self.assertNotIn("abandoned", self.logs.getvalue())

    @mock.patch("fanfare._worker.ABANDON_SECONDS", 0.05)
    def test_stuck_handler_is_abandoned_after_timeout(self) -> None:
        wait_for_log = self.capture_logs()
        self.enqueue(max_attempts=1)
        self.enqueue(max_attempts=1)
        self.start_worker(self.stuck_handler, handler_timeout=0.05)
        eventually("the second handler has started", lambda: self.started_tasks.qsize() == 2)
        wait_for_log("abandoned")
        self.wait_for_states("DEAD 1", "DEAD 1")

    @mock.patch("fanfare._worker.ABANDON_SECONDS", 0.05)
    def test_stuck_handler_is_abandoned_after_lost_lease_and_stop(self) -> None:
        wait_for_log = self.capture_logs()
        self.enqueue()
        worker = self.start_worker(self.stuck_handler, lease=1, stop_timeout=0)
        first = self.started_tasks.get(timeout=TIMEOUT)
        self.cancel(first)
        wait_for_log(f"(?s)lease lost.*abandoned the handler of task {first.id},")
        self.enqueue()
        second = self.started_tasks.get(timeout=TIMEOUT)
        worker.stop()
        worker.wait()
        wait_for_log(f"abandoned the handler of task {second.id},")

    @mock.patch("fanfare._worker.MAX_TIMER_LAG_SECONDS", TIMEOUT)  # a busy machine must not look paused
    def test_unconfirmed_extension_cancels_handler(self) -> None:
        wait_for_log = self.capture_logs()
        self.enqueue(max_attempts=1000)
        self.start_worker(self.blocking_handler, lease=0.2)
        task = self.started_tasks.get(timeout=TIMEOUT)
        self.proxy.drop_responses = True
        self.assertTrue(task.cancel_event.wait(TIMEOUT))
        eventually("the task is claimed again", lambda: self.stored_tasks()[0].attempt > task.attempt)
        wait_for_log("lease lost.*unreachable")

    def test_graceful_stop(self) -> None:
        self.enqueue()
        worker = self.start_worker(self.blocking_handler, concurrency=4)
        self.started_tasks.get(timeout=TIMEOUT)
        worker.stop()
        self.enqueue()
        self.finish.set()
        worker.wait()
        self.assertEqual(self.states()[0], "COMPLETED 1")
        # The server may have claimed the second task for this worker. If so, it releases the task in the background.
        self.wait_for_states("COMPLETED 1", "WAITING 0")

    def test_stop_timeout_releases_tasks(self) -> None:
        self.enqueue()
        worker = self.start_worker(self.blocking_handler, concurrency=2, stop_timeout=0.01)
        task = self.started_tasks.get(timeout=TIMEOUT)
        worker.stop()
        worker.wait()
        self.assertTrue(task.canceled)
        self.wait_for_states("WAITING 0")

    def test_closing_client_ends_worker(self) -> None:
        self.enqueue()
        worker = self.start_worker(self.blocking_handler)
        task = self.started_tasks.get(timeout=TIMEOUT)
        self.client.close()
        worker.wait()
        self.assertTrue(task.canceled)

    def test_expired_token_is_logged_without_wait(self) -> None:
        with tempfile.NamedTemporaryFile("w") as secret:
            print("0123456789abcdef" * 2, file=secret, flush=True)
            server = Server("--jwt-secret-file", secret.name, "--jwt-leeway", "0s")
            self.addCleanup(server.close)
            sign = [server_binary(), "token", "--jwt-secret-file", secret.name, "--work", "c", "--expires-in", "2s"]
            client = self.connect(server.target, token=subprocess.check_output(sign, env={}, text=True))
        self.addCleanup(client.close)
        with self.assertLogs("fanfare") as logs:
            worker = client.work("c", self.group, self.adapt_handler(self.blocking_handler))
            eventually("an error is logged", lambda: any(record.levelname == "ERROR" for record in logs.records))
            with self.assertRaises(FanfareError) as raised:
                worker.wait()
        self.assertEqual(raised.exception.reason, "TOKEN_EXPIRED")
        self.assertRegex(logs.output[-1], "^ERROR.*stopped.*TOKEN_EXPIRED")

    def test_shutdown_is_not_logged_as_failure(self) -> None:
        self.capture_logs()
        for count, shut_down in enumerate((lambda w: w.stop(), lambda w: w.close(), lambda _: self.client.close()), 1):
            worker = self.start_worker(lambda _: None)
            self.enqueue()
            self.wait_for_states(*["COMPLETED 1"] * count)
            shut_down(worker)
            worker.wait()
        self.assertNotIn("stopped", self.logs.getvalue())

    def test_server_drain_logs_at_info_and_caps_retry_delay(self) -> None:
        self.enqueue()
        worker = self.start_worker(self.blocking_handler)
        self.started_tasks.get(timeout=TIMEOUT)
        error = FanfareError(grpc.StatusCode.UNAVAILABLE, "draining", reason="DRAINING", retry_in=7200)
        with self.assertLogs("fanfare", "INFO") as logs:
            # The server asks for 7200 s, but the delay is capped at a sixth of the 3600 s
            # lease.
            self.assertEqual(worker._retry_delay(error, 0), 600)
        self.assertEqual([record.levelname for record in logs.records], ["INFO"])

    def test_each_task_has_its_own_context(self) -> None:
        tenant = contextvars.ContextVar("tenant", default=b"")
        inherited: list[bytes] = []

        def handler(task: Task) -> None:
            inherited.append(tenant.get())
            tenant.set(task.payload)

        self.enqueue(b"acme")
        self.enqueue(b"globex")
        # Unlike start_worker, this does not move an asyncio handler to a thread with a copy of the context.
        worker = self.client.work("c", self.group, handler)
        self.addCleanup(worker.wait)
        self.addCleanup(worker.close)
        self.wait_for_states("COMPLETED 1", "COMPLETED 1")
        self.assertEqual(inherited, [b"", b""])

    def test_reconnect_keeps_handlers_and_resends_results(self) -> None:
        # A restart pauses lease expiry, so it would disturb the tests that share a server.
        self.server = Server()
        self.addCleanup(self.server.close)
        self.setUp()
        self.enqueue()
        self.start_worker(self.blocking_handler, concurrency=2)
        self.started_tasks.get(timeout=TIMEOUT)
        self.server.terminate()
        self.server.wait()
        self.server.start()
        with Client(self.server.target) as producer:
            producer.enqueue("c", self.group, b"")
        self.started_tasks.get(timeout=TIMEOUT)
        self.server.suspend()
        self.finish.set()
        time.sleep(0.1)  # lets the results reach the suspended server
        self.server.kill()
        self.server.start()
        self.wait_for_states("COMPLETED 1", "COMPLETED 1")


class BlockingAdapter:
    """Calls an asyncio object's methods on another thread's event loop."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._target, self._loop = target, loop

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **kwargs: Any) -> Any:
            result = getattr(self._target, name)(*args, **kwargs)
            if isinstance(result, aio.Worker):
                return BlockingAdapter(result, self._loop)
            return await result if inspect.isawaitable(result) else result

        return lambda *args, **kwargs: asyncio.run_coroutine_threadsafe(call(*args, **kwargs), self._loop).result()


class AsyncioTest(ThreadedTest):
    loop: asyncio.AbstractEventLoop

    @classmethod
    def setUpClass(cls) -> None:
        cls.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=cls.loop.run_forever)
        thread.start()
        cls.addClassCleanup(cls.loop.close)
        cls.addClassCleanup(thread.join)
        cls.addClassCleanup(cls.loop.call_soon_threadsafe, cls.loop.stop)
        super().setUpClass()

    def connect(self, target: str, **options: Any) -> Any:
        return BlockingAdapter(aio.Client(target, backoff=(0.01, 0.1), **options), self.loop)

    def adapt_handler(self, handler: Callable[[Task], object]) -> Any:
        async def run(task: Task) -> object:
            # Like a thread, the coroutine ends only when the handler returns.
            thread = asyncio.ensure_future(asyncio.to_thread(handler, task))
            while not thread.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((thread,))
            return thread.result()

        return run

    def test_blocked_event_loop_is_logged(self) -> None:
        wait_for_log = self.capture_logs()
        self.enqueue(max_attempts=1)
        worker = self.client.work("c", self.group, lambda task: time.sleep(0.5), lease=0.2)
        wait_for_log("lease lost.*event loop")
        worker.close()
        worker.wait()

    def test_own_cancelled_error_fails_attempt(self) -> None:
        async def handler(task: Task) -> None:
            raise asyncio.CancelledError

        self.capture_logs()
        self.enqueue(max_attempts=1)
        worker = self.client.work("c", self.group, handler)
        self.addCleanup(worker.wait)
        self.addCleanup(worker.close)
        self.wait_for_states("DEAD 1")
        self.assertIn("CancelledError", self.stored_tasks()[0].last_error)

    def test_stop_cancels_coroutine(self) -> None:
        async def handler(task: Task) -> None:
            self.started_tasks.put(task)
            try:
                await asyncio.sleep(3600)
            except asyncio.CancelledError:
                self.finish.set()

        self.enqueue()
        worker = self.client.work("c", self.group, handler, stop_timeout=0)
        self.started_tasks.get(timeout=TIMEOUT)
        worker.stop()
        worker.wait()
        self.assertTrue(self.finish.is_set())
        self.wait_for_states("WAITING 0")
