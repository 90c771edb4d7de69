#!/usr/bin/env bash
# Installs dependencies and builds the package if either is out of date. All output goes
# to standard error, so that it does not mix with the output of a test program that runs
# after this script.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
exec >&2

for tool in node npm; do
  if ! command -v "$tool" >/dev/null; then
    echo "$tool is not installed; the TypeScript client needs Node.js 26 or newer: https://nodejs.org/"
    exit 1
  fi
done

# Several tests may run this script at once, so take a lock.
mkdir -p build
if command -v flock >/dev/null; then
  exec 9>build/lock
  flock 9
fi

if ! [ node_modules/.package-lock.json -nt package-lock.json ]; then
  npm ci --no-audit --no-fund --ignore-scripts --loglevel=error
  touch node_modules/.package-lock.json
fi
if ! [ -e build/built ] || [ -n "$(find src test agent example ../../gen/ts ./*.json build.mjs -path src/gen -prune -o -type f -newer build/built -print -quit)" ]; then
  # Create the timestamp file first, so that edits made during the build cause a
  # rebuild.
  touch build/building
  node build.mjs
  mv build/building build/built
fi
