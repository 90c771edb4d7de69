#!/usr/bin/env bash
# Usage: nightly.sh 'POSTGRES_VERSION...' 'MAKE_TARGET...'
# Runs each target on each major version of PostgreSQL, continues after failures, and prints a
# summary. The output of each run is in bin/nightly. Fails if any run failed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

[ -n "${1:-}" ] && [ -n "${2:-}" ] || { echo "usage: nightly.sh 'POSTGRES_VERSION...' 'MAKE_TARGET...'" >&2; exit 2; }
unset FANFARE_TEST_DATABASE_URL # an existing server would have another version
# Go's test cache does not know that the server has changed.
export GOFLAGS="${GOFLAGS:-} -count=1"
export FANFARE_TEST_SEED=${FANFARE_TEST_SEED:-random}
mkdir -p bin/nightly
summary=('| PostgreSQL | Suite | Result | Seconds |' '|---|---|---|---|')
status=0
for version in $1; do
	for suite in $2; do
		log=bin/nightly/$suite-$version.log result=passed start=$SECONDS
		echo "make $suite on PostgreSQL $version; output in $log"
		if ! POSTGRES_VERSION=$version make "$suite" >"$log" 2>&1; then
			result=FAILED status=1
			tail -n 40 "$log"
		fi
		summary+=("| $version | $suite | $result | $((SECONDS - start)) |")
	done
done
printf '%s\n' '' "${summary[@]}" | tee -a "${GITHUB_STEP_SUMMARY:-/dev/null}"
exit $status
