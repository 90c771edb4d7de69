#!/usr/bin/env bash
# Usage: fuzz.sh DURATION
# Runs each fuzz target of the module for DURATION, such as 1m, and continues after failures. Go saves
# a failing input under the package's testdata/fuzz. Fails if any target failed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

[ -n "${1:-}" ] || { echo 'usage: fuzz.sh DURATION' >&2; exit 2; }
# The list has the names of each package's targets, followed by the line "ok PACKAGE".
targets=$(go test -list '^Fuzz' ./... | awk '/^Fuzz/ { names[n++] = $1 } $1 == "ok" { while (n) print $2 ":" names[--n] }')
[ -n "$targets" ] || { echo 'no fuzz targets found' >&2; exit 1; }
failed=()
for target in $targets; do
	echo "fuzzing $target"
	go test -run '^$' -fuzz "^${target#*:}\$" -fuzztime "$1" "${target%:*}" || failed+=("$target")
done
[ ${#failed[@]} -eq 0 ] || { printf 'FAILED: %s\n' "${failed[@]}" >&2; exit 1; }
echo "$(wc -w <<<"$targets") fuzz targets passed"
