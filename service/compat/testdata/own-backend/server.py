"""Serves the guide's handler. The argument is the port. The test appends the guide's call of run_app."""

import sys

from aiohttp import web
from handler import events

app = web.Application()
app.router.add_get("/orders/{order}/events", events)
port = int(sys.argv[1])
sys.stdout.reconfigure(line_buffering=True)
