"""Publishes through psycopg. See externalDriver in drivers_test.go."""

import json
import sys

import psycopg
from psycopg.types.json import Jsonb

CONVERTERS = {"text": bytes.decode, "json": lambda data: Jsonb(json.loads(data)), "bytes": bytes}

with psycopg.connect(sys.argv[1]) as conn:
    for line in sys.stdin:
        name, kind, payload = line.strip().split(",")
        values = ["c", "s", CONVERTERS[kind](bytes.fromhex(payload))]
        if "batch" in name:
            values = [[value] for value in values]
        try:
            with conn.transaction():
                conn.execute(f"select fanfare.{name}(%s, %s, %s)", values)
            print("ok")
        except psycopg.Error as error:
            print(repr(error))
