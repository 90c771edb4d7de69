#!/usr/bin/env bash
# Runs every case of "fanfare bench" against a new server and writes a report. "make bench"
# builds bin/fanfare and then calls this script. See README.md in this directory.
#
# Usage: run.sh [sqlite] [postgresql] [postgresql-slow-disk]   (default: all three)
#
#   BENCH_TIME    duration of each measurement (default 5s)
#   BENCH_CASES   cases to run (default: those of "fanfare bench"); "publishers" measures
#                 the Python and TypeScript clients
#   BENCH_FLAGS   extra flags for "fanfare bench", such as --json
#   BENCH_REPORT  output file, relative to the repository (default bin/bench-report.txt)
#   TMPDIR        location of the databases; use a real disk, not tmpfs
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

report=${BENCH_REPORT:-bin/bench-report.txt}
read -ra flags <<<"--time ${BENCH_TIME:-5s} ${BENCH_FLAGS:-}"
status=0

# measure CASE starts a server on FANFARE_STORE, or else on SQLite, and runs one case.
measure() (
	dir=$(mktemp -d)
	bin/fanfare serve --store "${FANFARE_STORE:-sqlite:$dir/fanfare.db}" --grpc 127.0.0.1:0 --http off \
		--drain-delay 0 --log-level warn >"$dir/banner" &
	pid=$!
	trap 'kill "$pid" 2>/dev/null; wait "$pid"; rm -rf "$dir"' EXIT
	until [[ $(cat "$dir/banner" 2>/dev/null) =~ serving\ on\ ([^;]+)\; ]]; do
		kill -0 "$pid" 2>/dev/null || exit 1
		sleep 0.1
	done
	server=${BASH_REMATCH[1]}
	if [ "$1" = publishers ]; then
		clientlib/python/python.sh clientlib/python/bench.py "$server" &&
			clientlib/python/python.sh clientlib/python/bench.py "$server" asyncio &&
			clientlib/typescript/setup.sh && node clientlib/typescript/bench.mjs "$server"
	else
		bin/fanfare bench "$1" --server "$server" --pid "$pid" "${flags[@]}"
	fi
)

# measure_all runs each case and continues after a failure.
measure_all() {
	local name
	for name in ${BENCH_CASES:-publish latency fanout subscribe storm}; do
		printf '\n## %s\n\n' "$name"
		measure "$name" || status=1
	done
}

# deploy/dev/postgres.sh starts PostgreSQL and calls this script again with FANFARE_STORE set.
# The second argument holds extra URL parameters.
if [ "${1:-}" = --on-postgres ]; then
	FANFARE_STORE+=${2:-}
	measure_all
	exit "$status"
fi
unset FANFARE_STORE

[ $# -gt 0 ] || set -- sqlite postgresql postgresql-slow-disk
for store in "$@"; do
	case $store in
	sqlite | postgresql | postgresql-slow-disk) ;;
	*)
		echo "unknown store \"$store\": use sqlite, postgresql or postgresql-slow-disk" >&2
		exit 2
		;;
	esac
done

{
	bin/fanfare --version
	"${FANFARE_TEST_POSTGRES_BIN:+$FANFARE_TEST_POSTGRES_BIN/}postgres" --version 2>/dev/null || true
	echo "$(uname -sr), $(nproc) cores, $(awk -F': ' '/^model name/ { print $2; exit }' /proc/cpuinfo)"
	echo "flags: ${flags[*]}"
	for store in "$@"; do
		printf '\n# %s\n' "$store"
		case $store in
		sqlite)
			measure_all
			;;
		postgresql)
			deploy/dev/postgres.sh run docs/benchmarks/run.sh --on-postgres || status=1
			;;
		postgresql-slow-disk)
			# Cloud block storage typically takes 1 to 3 ms per flush. commit_delay adds 2 ms, and
			# commit_siblings=0 applies the delay even without concurrent transactions.
			deploy/dev/postgres.sh run docs/benchmarks/run.sh --on-postgres '&commit_delay=2000&commit_siblings=0' || status=1
			;;
		esac
	done
	[ "$status" = 0 ] || printf '\nSome cases failed; this report is incomplete.\n'
	exit "$status"
} 2>&1 | tee "$report" || status=1
echo "Report written to $report"
exit "$status"
