"""Tests that eventlet is refused, without installing it."""

import sys
import unittest
from unittest import mock

from fanfare import Client, FanfareError, Interrupted


class EventletTest(unittest.TestCase):
    def test_only_patched_threads_are_refused(self) -> None:
        for patched, error in (({"thread"}, RuntimeError), ({"socket"}, FanfareError)):
            patcher = mock.Mock(is_monkey_patched=patched.__contains__)
            with mock.patch.dict(sys.modules, {"eventlet.patcher": patcher}), Client("127.0.0.1:1") as client:
                self.assertRaises(error, client.publish, "c", "", b"", timeout=0.1)

    def test_a_subscription_is_refused_only_in_a_green_thread(self) -> None:
        green = mock.Mock(GreenThread=int)
        with mock.patch.dict(sys.modules, {"eventlet.greenthread": green}), Client("127.0.0.1:1") as client:
            self.assertIsInstance(next(client.subscribe("c")), Interrupted)
            green.getcurrent.return_value = green.GreenThread()
            self.assertRaisesRegex(RuntimeError, "gevent or threads", next, client.subscribe("c"))
            del green.GreenThread  # as while another thread imports eventlet
            self.assertIsInstance(next(client.subscribe("c")), Interrupted)

    def test_a_worker_is_refused_before_it_starts(self) -> None:
        with mock.patch.dict(sys.modules, {"eventlet.patcher": mock.Mock()}), Client("127.0.0.1:1") as client:
            self.assertRaisesRegex(RuntimeError, "gevent or threads", client.work, "c", "g", print)
