"""Tests of a DNS name that stands for several replicas. TestDNSName in ../conformance adds TLS."""

from __future__ import annotations

import os
import socket
import unittest
from typing import Any
from unittest import mock

from fanfare._dns import parse_name
from fanfare._targets import Targets


class DNSTest(unittest.TestCase):
    def setUp(self) -> None:
        for patch in (mock.patch.dict(os.environ, clear=True), mock.patch("fanfare._dns._has_route")):
            patch.start()
            self.addCleanup(patch.stop)
        self.targets = Targets("name:1", (), lambda target, _: target)

    def test_refuses_url_or_list_in_one_string(self) -> None:
        for target in ("http://a:1", "HTTPS://a", "grpc://a:1", "a:1,b:1", "dns:///a:1,b:1"):
            with self.assertRaisesRegex(ValueError, "HOST:PORT", msg=target):
                Targets(target, (), lambda target, _: target)
        for target in ("a", "grpc:1", "[::1]:1", "dns://127.0.0.53/a:1", "ipv4:127.0.0.1:1,127.0.0.2:1", "unix:a,b"):
            Targets(target, (), lambda target, _: target)

    def refresh(self, now: float, *ips: str) -> tuple[str, list[str]]:
        """Returns the target for publishes and the connections to close. Without ips, a lookup fails."""
        found = [(socket.AF_INET6 if ":" in ip else socket.AF_INET, 0, 0, "", (ip, 1)) for ip in ips]
        with (
            mock.patch("socket.getaddrinfo", side_effect=[found or OSError]),
            mock.patch("fanfare._targets.time") as time,
        ):
            time.monotonic.return_value = now
            _, unused = self.targets.refresh()
            self.targets.lookup_done.wait()
            return self.targets.current(affinity=True)[0], unused

    def test_follows_the_addresses(self) -> None:
        self.assertEqual(self.refresh(0, "::1", "10.0.0.1"), ("name:1", []))
        subscription = mock.Mock(target="name:1")
        group = self.targets.join(subscription)
        self.assertEqual(self.refresh(30, "::1", "10.0.0.1", "10.0.0.10"), ("10.0.0.10:1", []))
        self.assertEqual(self.refresh(59, "10.0.0.2", "10.0.0.3"), ("10.0.0.10:1", []))
        self.targets.fail_over("name:1")
        self.assertEqual(self.refresh(59, "10.0.0.2", "10.0.0.3"), ("10.0.0.2:1", []))
        self.assertEqual(self.refresh(200), ("10.0.0.2:1", ["10.0.0.10:1"]))
        self.targets.leave(subscription, group)
        self.assertEqual(self.refresh(230), ("10.0.0.2:1", ["name:1"]))

    def test_leaves_other_targets_to_grpc(self) -> None:
        proxy = {"https_proxy": "http://proxy"}
        cases: list[tuple[str, dict[str, str], Any, bool]] = [
            ("dns:///a.svc:1", {}, (), True),
            ("10.0.0.1:1", {}, (), False),
            ("unix:1", {}, (), False),
            ("dns://server/a.svc:1", {}, (), False),
            ("a.svc:1", proxy, (), False),
            ("a.svc:1", {}, [("grpc.http_proxy", "http://proxy")], False),
            ("a.svc:1", proxy, [("grpc.enable_http_proxy", 0)], True),
            ("a.svc:1", {**proxy, "no_proxy": "b,.svc"}, (), True),
        ]
        for target, environment, options, resolved in cases:
            with self.subTest(target=target, environment=environment), mock.patch.dict(os.environ, environment):
                self.assertEqual(parse_name(target, options) is not None, resolved)
