#!/usr/bin/env bash
# Usage: apidiff.sh APIDIFF PREVIOUS_SOURCE
# Fails if the stable Go API is incompatible with that in the directory PREVIOUS_SOURCE.
# docs/compatibility.md says which packages are stable.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
apidiff=$1 previous=$2

# Listing the previous release's packages also catches the removal of a whole package.
packages=$(go list -C "$previous" -f '{{if and .GoFiles (ne .Name "main")}}{{.ImportPath}}{{end}}' \
	./clientlib/... ./gen/... ./service/{embedded,failover,fanfaretest})
previous_api=$(mktemp)
trap 'rm -f "$previous_api"' EXIT

status=0
for package in $packages; do
	(cd "$previous" && "$apidiff" -w "$previous_api" "$package")
	# apidiff exits with 0 even if it finds changes.
	changes=$("$apidiff" -incompatible "$previous_api" "$package")
	if [ -n "$changes" ]; then
		printf 'incompatible  %s\n%s\n' "$package" "$changes"
		status=1
	else
		echo "compatible    $package"
	fi
done
exit "$status"
