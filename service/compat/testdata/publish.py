"""Calls Fanfare's SQL publish functions through psycopg, for drivers_test.go.

The only argument is the database URL. Each input line has the form
FUNCTION,TYPE,HEX_PAYLOAD and produces one output line: "ok" or the error.
"""

import json
import sys

import psycopg
from psycopg.types.json import Jsonb

CONVERTERS = {"text": bytes.decode, "json": lambda data: Jsonb(json.loads(data)), "bytes": bytes}

with psycopg.connect(sys.argv[1]) as conn:
    for line in sys.stdin:
        function, payload_type, payload = line.strip().split(",")
        values = ["c", "s", CONVERTERS[payload_type](bytes.fromhex(payload))]  # channel, scope, payload
        if "batch" in function:
            values = [[value] for value in values]
        try:
            with conn.transaction():
                conn.execute(f"select fanfare.{function}(%s, %s, %s)", values)
            print("ok")
        except psycopg.Error as error:
            print(repr(error))
