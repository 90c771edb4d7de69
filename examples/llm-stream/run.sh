#!/usr/bin/env bash
# Runs the example with a temporary Fanfare server. The argument is the fanfare binary.
set -euo pipefail
example_dir=$(dirname "${BASH_SOURCE[0]}")
address_flags=(--grpc 127.0.0.1:7492 --http 127.0.0.1:7493)

# app.py serves the web page on port 7491, so Fanfare must allow requests from that
# origin.
"${1:-bin/fanfare}" serve "${address_flags[@]}" --store sqlite::memory: --drain-delay 0 --log-level warn \
	--http-allowed-origin http://127.0.0.1:7491 --http-allowed-origin http://localhost:7491 &
trap 'kill $! 2>/dev/null || true; wait' EXIT
"$example_dir/../../clientlib/python/python.sh" "$example_dir/app.py" "${address_flags[@]}"
