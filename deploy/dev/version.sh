#!/usr/bin/env bash
# Usage: version.sh [TAG]
# Prints the version of the newest release in CHANGELOG.md. Fails if the binary, a package, the
# chart or TAG has another version.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version=$(awk '/^## [0-9]/ { print $2; exit }' CHANGELOG.md)
status=0
expect() {
	if ! grep --quiet --line-regexp --fixed-strings "$2" "$1"; then
		echo "version mismatch: CHANGELOG.md has $version, but $1 lacks the line: $2" >&2
		status=1
	fi
}
expect cmd/fanfare/internal/cli/version.go "const release = \"$version\""
expect clientlib/python/fanfare/__init__.py "__version__ = \"$version\""
expect clientlib/typescript/package.json "  \"version\": \"$version\","
expect clientlib/typescript/package-lock.json "  \"version\": \"$version\","
expect clientlib/browser/package.json "  \"version\": \"$version\","
expect clientlib/browser/package-lock.json "  \"version\": \"$version\","
expect deploy/helm/fanfare/Chart.yaml "version: $version"
expect deploy/helm/fanfare/Chart.yaml "appVersion: \"$version\""
if [ $# -gt 0 ] && [ "$1" != "v$version" ]; then
	echo "version mismatch: CHANGELOG.md has $version, but the tag is $1" >&2
	status=1
fi
[ $status = 0 ] && echo "$version"
