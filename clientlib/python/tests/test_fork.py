"""Tests clients in forked processes. Each test runs a script, because this process has threads."""

from __future__ import annotations

import subprocess
import sys
import unittest

from .helpers import TIMEOUT, Server

PRELUDE = f"""
import asyncio, os, signal, sys, traceback, unittest
from fanfare import Client, FrameInput, aio

def in_child(function):
    if (pid := os.fork()) == 0:
        signal.alarm({int(TIMEOUT / 2)})  # kills a child that hangs
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert (status := os.waitpid(pid, 0)[1]) == 0, status

def fails_in_child(function):
    in_child(lambda: unittest.TestCase().assertRaisesRegex(RuntimeError, "before a fork", function))

client = Client(sys.argv[1])
frame = FrameInput("c", "", "x")
"""


class ForkTest(unittest.TestCase):
    def run_script(self, script: str) -> str:
        """Returns the script's standard error."""
        server = Server()
        self.addCleanup(server.close)
        command = [sys.executable, "-c", PRELUDE + script, server.target]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr

    def test_unused_client_works_in_child(self) -> None:
        self.run_script("""
in_child(lambda: client.publish("c", "", b""))
assert client.publish("c", "", b"").position.sequence == 2
""")

    def test_child_works_right_after_parent_closes_a_client(self) -> None:
        self.run_script("""
for _ in range(60):  # the fork races with grpc's shutdown
    with Client(sys.argv[1]) as temporary:
        temporary.publish("c", "", b"")
    in_child(lambda: client.publish("c", "", b""))
""")

    def test_sys_exit_in_child_leaves_queued_frames_to_the_parent(self) -> None:
        self.run_script("""
def exit_in_block():
    with unittest.TestCase().assertRaises(SystemExit), publisher:
        sys.exit()

publisher = client.publisher()
with publisher._sender_lock:  # keeps the frame queued
    publisher.publish(frame)
    in_child(exit_in_block)
publisher.flush()
assert client.publish("c", "", b"").position.sequence == 2
client.close()
""")

    def test_child_does_not_warn_at_exit_about_the_frames_of_its_parent(self) -> None:
        stderr = self.run_script("""
import atexit
with client, client.publisher() as publisher, publisher._sender_lock:  # keeps the frame queued
    publisher.publish(frame)
    in_child(atexit._run_exitfuncs)
""")
        self.assertNotIn("unacknowledged", stderr)

    def test_used_client_fails_in_child(self) -> None:
        self.run_script("""
publisher, subscription = client.publisher(), client.subscribe("c")
worker = client.work("c", "g", print)
publisher.publish(frame).result()
for function in (
    lambda: publisher.publish(frame).result(),
    publisher.flush,
    lambda: client.publish("c", "", b""),
    lambda: client.subscribe("c"),
    lambda: next(subscription),
    lambda: next(client.watch_presence("c")),
    lambda: client.work("c", "g", print),
    worker.wait,
):
    fails_in_child(function)
in_child(client.close)
assert client.publish("c", "", b"").position.sequence == 2
client.close()
""")

    def test_used_asyncio_client_fails_in_child(self) -> None:
        self.run_script("""
client, loop = aio.Client(sys.argv[1]), asyncio.new_event_loop()
loop.run_until_complete(client.publish("c", "", b""))
fails_in_child(lambda: asyncio.run(client.publish("c", "", b"")))
in_child(lambda: asyncio.run(client.close()))
loop.run_until_complete(client.close())
""")
