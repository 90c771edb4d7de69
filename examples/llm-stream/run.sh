#!/usr/bin/env bash
# Runs the example with a temporary Fanfare server. The argument is the fanfare binary.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
addresses=(--grpc 127.0.0.1:7492 --http 127.0.0.1:7493)

"${1:-bin/fanfare}" serve "${addresses[@]}" --store sqlite::memory: --drain-delay 0 --log-level warn \
	--http-allowed-origin http://127.0.0.1:7491 --http-allowed-origin http://localhost:7491 &
trap 'kill $! 2>/dev/null || true; wait' EXIT
"$here/../../clientlib/python/python.sh" "$here/app.py" "${addresses[@]}"
