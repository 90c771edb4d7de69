"""Tests of the exception classes."""

import pickle
import unittest

import grpc

from fanfare import KeyConflict, Position, RetryAfter
from fanfare._targets import ClientClosed
from fanfare.errors import TokenError


class ErrorTest(unittest.TestCase):
    def test_pickle(self) -> None:
        conflict = KeyConflict(grpc.StatusCode.ALREADY_EXISTS, "used", reason="KEY_CONFLICT", position=Position(1, 2))
        for error in (conflict, TokenError("no token"), RetryAfter(5), ClientClosed()):
            with self.subTest(type(error).__name__):
                copy = pickle.loads(pickle.dumps(error))
                self.assertEqual((type(copy), str(copy), vars(copy)), (type(error), str(error), vars(error)))
