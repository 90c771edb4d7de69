#!/usr/bin/env bash
# Builds the client and tests it against the server binary in FANFARE_BIN. If FANFARE_BIN
# is unset, this script builds the server first. FANFARE_TEST_REPORTER sets node's
# --test-reporter.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
./setup.sh

if [ -z "${FANFARE_BIN:-}" ]; then
  FANFARE_BIN=$PWD/../../bin/fanfare
  (cd ../.. && go build -o "$FANFARE_BIN" ./cmd/fanfare)
fi
export FANFARE_BIN

exec node --test --test-concurrency=4 --test-reporter="${FANFARE_TEST_REPORTER:-dot}" build/js/test/*.test.js
