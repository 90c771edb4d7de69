"""Tests of feeds, against a server."""

from __future__ import annotations

import unittest

import grpc

from fanfare import FEED_CHANNEL, Client, Source
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

from .helpers import Server


class FeedTest(unittest.TestCase):
    def test_frames_have_a_source(self) -> None:
        server = Server()
        self.addCleanup(server.close)
        with grpc.insecure_channel(server.target) as connection:
            policy = pb.Policy(channel="c", feed_backlog=10)
            rpc.FanfareServiceStub(connection).SetPolicy(pb.SetPolicyRequest(policy=policy))
        with Client(server.target) as client:
            position = client.publish("c", "s", b"x").position
            assert position is not None
            with client.subscribe(FEED_CHANNEL, "c") as feed, client.subscribe("c", "s") as stream:
                self.assertEqual(next(feed.frames()).source, Source("s", position))
                self.assertIsNone(next(stream.frames()).source)
