"""The application that docs/guides/own-backend.md assumes. The query names the user."""

import os
import pathlib
import time

import jwt

from fanfare import aio

client = aio.Client(os.environ["FANFARE_GRPC"], token=lambda refresh: pathlib.Path("relay-token").read_text())


async def authorize(request):
    return request.query["user"], request.match_info["order"]


def sign_token(user, stream):
    now = int(time.time())
    claims = {"sub": user, "iat": now, "exp": now + 900, "fanfare": {"subscribe": [stream]}}
    return jwt.encode(claims, pathlib.Path("secret").read_text(), "HS256")
