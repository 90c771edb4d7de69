"""Resolves a DNS name to the addresses of its replicas."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from typing import Any, NamedTuple, Optional

Options = Sequence[tuple[str, Any]]


class Name(NamedTuple):
    """A host name and port that may stand for several replicas."""

    host: str
    port: str
    # Channel options that make a connection to one of the addresses verify and send the name.
    options: Options

    def look_up(self) -> Optional[list[str]]:
        """Returns the replicas, spelled and sorted as in the Go client, or None if the lookup fails.

        The list is empty if the name has at most one address per IP version. That is one server.
        """
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return None
        families = {address[0]: family for family, _, _, _, address in found if _has_route(family, address)}
        if len(families) == len(set(families.values())):
            return []
        return sorted(f"[{ip}]:{self.port}" if ":" in str(ip) else f"{ip}:{self.port}" for ip in families)


def check_target(target: str) -> None:
    """Rejects common mistakes that grpc would take for a host name, and look up forever."""
    if re.match(r"(https?|grpcs?|tcp)://", target, re.IGNORECASE):
        raise ValueError(
            f"invalid target {target!r}: want HOST:PORT without a scheme, such as '127.0.0.1:7420';"
            " for TLS, pass credentials"
        )
    if re.match(r"(?!unix(-abstract)?:)(dns:///)?[^/,]+:\d+[/\s]", target):
        raise ValueError(f"invalid target {target!r}: want HOST:PORT with nothing after the port")
    # Socket paths and the targets of other resolvers may contain commas.
    if "," in target and not re.match(r"(ipv[46]|unix|unix-abstract):|(?!dns:)[\w+.-]+:/", target):
        raise ValueError(
            f"invalid target {target!r}: pass several addresses as a list of HOST:PORT,"
            " such as ['a.example:7420', 'b.example:7420']"
        )


def parse_name(target: str, options: Options) -> Optional[Name]:
    """Returns None unless target is "host:port" or "dns:///host:port", and no HTTP proxy resolves it."""
    match = re.fullmatch(r"(?:dns:///)?(?!unix:)([\w.-]*[A-Za-z][\w.-]*):(\d+)", target)
    settings = dict(reversed(options))  # in grpc, the first value takes precedence
    if match is None or _uses_proxy(match[1], settings):
        return None
    authority = settings.get("grpc.ssl_target_name_override", f"{match[1]}:{match[2]}")
    return Name(match[1], match[2], (("grpc.default_authority", authority), ("grpc.enable_http_proxy", 0)))


def _uses_proxy(host: str, settings: dict[str, Any]) -> bool:
    """Follows https://github.com/grpc/grpc/blob/master/doc/core/default_http_proxy_mapper.md."""
    if not settings.get("grpc.enable_http_proxy", 1):
        return False
    if not (settings.get("grpc.http_proxy") or any(map(os.getenv, ("grpc_proxy", "https_proxy", "http_proxy")))):
        return False
    exempt = os.getenv("no_grpc_proxy", os.getenv("no_proxy", "")).replace(",", " ").split()
    return not host.endswith(tuple(exempt))


def _has_route(family: int, address: Any) -> bool:
    """Rules out, for example, IPv6 addresses on an IPv4 network. Connecting a UDP socket sends nothing."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
    except OSError:
        return False
    return True
