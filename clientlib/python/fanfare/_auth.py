"""Bearer token refresh logic, shared by the threaded and asyncio clients."""

from __future__ import annotations

import base64
import json
import time
from typing import Callable, Optional, TypeVar, Union

import grpc

from .errors import FanfareError

# A token that expires within this many seconds is refreshed before the call.
_EXPIRY_MARGIN = 10.0

Metadata = tuple[tuple[str, str], ...]
T = TypeVar("T")


class AuthState:
    """Tracks the token of one publish or subscription across its attempts."""

    def __init__(self, has_token: bool) -> None:
        self._has_token = has_token
        self._sent_token = ""
        # The token that the server rejected, until a replacement is sent.
        self._rejected_token = ""
        # Set when the server rejects a token and cleared when it accepts a token. If the
        # refreshed token is rejected too, the call fails without another retry.
        self._refresh_attempted = False
        # Set by `mark_cached`, and cleared when the server accepts a token.
        self._tried_cached = False
        # The first token that was rejected since the server last accepted one, or else the latest
        # one after which the call waited for a reissue.
        self._outdated_token = ""
        # Set if the call has waited at least a second for a token since then.
        self._waited = False
        self.ever_accepted = False

    def needs_refresh(self, latest_token: str) -> bool:
        """Returns the callback's argument. It is false if another call may have replaced the rejected token.

        Never send ``latest_token`` instead of calling the callback: it can belong to another user.
        """
        return bool(self._rejected_token) and self._rejected_token == latest_token

    def is_stale(self, token: str) -> bool:
        """Reports whether a token that the callback returned without a refresh needs one after all."""
        return expires_soon(token) or self.needs_refresh(token)

    def mark_cached(self) -> None:
        """Records that the callback returned the next token without a refresh.

        If that token replaces a rejected one, it may be stale too, so the first such attempt
        does not use up the one refresh.
        """
        if self._rejected_token and not self._tried_cached:
            self._tried_cached, self._refresh_attempted = True, False

    def metadata(self, token: Optional[str]) -> Metadata:
        """Returns the metadata for the next attempt."""
        if token is None:
            return ()
        self._sent_token = token
        self._rejected_token = ""
        return (("authorization", "Bearer " + token),)

    def try_refresh(self, error: Optional[FanfareError]) -> bool:
        """Reports whether to retry with a new token, and if so records the rejection.

        The caller must first wait for ``error.retry_in``. A retry time means that the token
        was revoked so recently that its replacement may be rejected too. Such a rejection
        does not use up the one refresh. Neither does that of a new token whose issuer backdates
        it to before the revocation, for which this method sets ``error.retry_in``.
        """
        if error is None or error.code is not grpc.StatusCode.UNAUTHENTICATED or not self._has_token:
            return False
        if self._refresh_attempted and not error.retry_in:
            repeated = self._sent_token == self._outdated_token
            if not error._reissue_in or (repeated and self._waited):
                return False
            # Tokens that are signed in the same second can be equal.
            error.retry_in = 1.0 if repeated else error._reissue_in
            self._outdated_token = self._sent_token
        else:
            self._refresh_attempted = not error.retry_in
        self._waited = self._waited or (error.retry_in or 0) >= 1
        self._rejected_token = self._sent_token
        self._outdated_token = self._outdated_token or self._sent_token
        return True

    def mark_accepted(self) -> None:
        """Records that the server accepted the token."""
        self._refresh_attempted = self._tried_cached = self._waited = False
        self._outdated_token = ""
        self.ever_accepted = True


# The server's limit. It closes the connection of a much longer token without saying why.
_MAX_TOKEN_BYTES = 14 << 10


def clean_token(token: object) -> str:
    """Trims a token, which often comes from a file. gRPC would quote an invalid one in its error."""
    if not isinstance(token, str):
        raise TypeError(f"token must be a str, not {type(token).__name__}")
    token = token.removeprefix("\ufeff").strip()
    if not (token.isascii() and token.isprintable()):
        raise ValueError("token must have only printable ASCII characters")
    if len(token) > _MAX_TOKEN_BYTES:
        raise ValueError(f"token too long: has {len(token)} bytes, the limit is {_MAX_TOKEN_BYTES}")
    return token


def token_callback(token: Union[str, Callable[[bool], T], None]) -> Optional[Callable[[bool], Union[str, T]]]:
    """Converts a client's ``token`` argument. An empty token means none."""
    if token is None or callable(token):
        return token
    fixed = clean_token(token)
    return (lambda _refresh: fixed) if fixed else None


def expires_soon(token: str) -> bool:
    """Reports whether ``token`` is a JWT (RFC 7519) near expiry. Ignores the signature."""
    parts = token.split(".")
    if len(parts) != 3:
        return False
    try:
        claims = json.loads(base64.urlsafe_b64decode(parts[1] + "=" * (-len(parts[1]) % 4)))
    except ValueError:
        return False
    expires = claims.get("exp") if isinstance(claims, dict) else None
    return isinstance(expires, (int, float)) and expires < time.time() + _EXPIRY_MARGIN
