#!/usr/bin/env bash
# Runs the Python client's tests against the server binary in FANFARE_BIN. If that is
# unset, it builds the server first. Arguments are passed to unittest.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here"

if [ -z "${FANFARE_BIN:-}" ]; then
	export FANFARE_BIN=$here/../../bin/fanfare
	go build -C ../.. -o "$FANFARE_BIN" ./cmd/fanfare
fi
[ $# -gt 0 ] || set -- discover -t . -s tests
GRPC_VERBOSITY=ERROR exec ./python.sh -W error -m unittest "$@"
