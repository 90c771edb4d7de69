#!/usr/bin/env bash
# Installs the npm tarball and the conformance agent (the client program that the tests
# control) into an empty directory, so that the conformance suite tests the package as users
# get it. Run the agent with: node DIRECTORY/agent.mjs
set -euo pipefail
project=$(cd "${1:?usage: install-agent.sh DIRECTORY}" && pwd)
[ -z "$(ls -A "$project")" ] || { echo "install-agent.sh: $project is not empty; choose an empty directory" >&2; exit 1; }
cd "$(dirname "${BASH_SOURCE[0]}")"
./setup.sh
npm pack --ignore-scripts --loglevel=error --pack-destination "$project"
cp build/js/agent/agent.js "$project/agent.mjs"
# Copy the lock file to pin dependency versions. It also lists development dependencies,
# but npm installs only the packages that the tarball needs.
cp package-lock.json "$project"
cd "$project"
echo '{}' >package.json
npm install --prefer-offline --no-audit --no-fund --ignore-scripts --loglevel=error ./*.tgz
