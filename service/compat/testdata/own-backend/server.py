"""Serves the guide's handler. The argument is the port."""

import sys

from aiohttp import web
from handler import events

app = web.Application()
app.router.add_get("/orders/{order}/events", events)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=lambda _: print("listening", flush=True))
