#!/usr/bin/env bash
# Runs the benchmarks and writes a report. "make bench" builds bin/fanfare and
# bin/benchref and then calls this script. See README.md in this directory.
#
# Usage: run.sh [sqlite] [postgresql] [postgresql-slow-disk]   (default: all three)
#
#   BENCH_ROUNDS  rounds per case (default 7)
#   BENCH_TIME    duration of each measurement (default 2s)
#   BENCH_FLAGS   extra flags for "fanfare bench", such as --json
#   BENCH_REPORT  output file, relative to the repository (default bin/bench-report.txt)
#   TMPDIR        location of the databases; use a real disk, not tmpfs
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

rounds=${BENCH_ROUNDS:-7}
duration=${BENCH_TIME:-2s}
report=${BENCH_REPORT:-bin/bench-report.txt}
read -ra flags <<<"--reference bin/benchref --rounds $rounds --time $duration ${BENCH_FLAGS:-}"
status=0

# measure STORE_FLAG SCENARIO... runs each scenario and continues after a failure.
measure() {
	local store_flag=$1 scenario
	shift
	for scenario in "$@"; do
		printf '\n## %s\n\n' "$scenario"
		bin/fanfare bench "$scenario" "$store_flag" "${flags[@]}" || status=1
	done
}

# "benchref postgres" starts a server and calls this script again with FANFARE_STORE set.
if [ "${1:-}" = --on-postgres ]; then
	shift
	printf '\nSingle-row commits without Fanfare: '
	bin/benchref publish --mode rows --callers 1 --time "$duration" --database "$FANFARE_STORE"
	measure "--database=$FANFARE_STORE" "$@"
	exit "$status"
fi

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
			measure --self fanout sse slow idle storm replay latency publish
			;;
		postgresql)
			bin/benchref postgres -- docs/benchmarks/run.sh --on-postgres publish latency replay storm || status=1
			;;
		postgresql-slow-disk)
			# Cloud block storage typically takes 1 to 3 ms per flush.
			bin/benchref postgres --flush 2ms -- docs/benchmarks/run.sh --on-postgres publish latency || status=1
			;;
		esac
	done
	[ "$status" = 0 ] || printf '\nSome scenarios failed; this report is incomplete.\n'
	exit "$status"
} 2>&1 | tee "$report" || status=1
echo "Report written to $report"
exit "$status"
