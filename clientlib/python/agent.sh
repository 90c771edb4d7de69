#!/usr/bin/env bash
# Runs the conformance agent. Pass "asyncio" to test fanfare.aio.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
exec "$here/python.sh" "$here/conformance_agent.py" "$@"
