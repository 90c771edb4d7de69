"""Tests that eventlet is refused, without installing it."""

import sys
import unittest
from unittest import mock

from fanfare import Client, FanfareError


class EventletTest(unittest.TestCase):
    def test_only_patched_threads_are_refused(self) -> None:
        for patched, error in (({"thread"}, RuntimeError), ({"socket"}, FanfareError)):
            patcher = mock.Mock(is_monkey_patched=patched.__contains__)
            with mock.patch.dict(sys.modules, {"eventlet.patcher": patcher}), Client("127.0.0.1:1") as client:
                self.assertRaises(error, client.publish, "c", timeout=0.1)

    def test_a_worker_is_refused_before_it_starts(self) -> None:
        with mock.patch.dict(sys.modules, {"eventlet.patcher": mock.Mock()}), Client("127.0.0.1:1") as client:
            self.assertRaisesRegex(RuntimeError, "gevent or threads", client.work, "c", "g", print)
