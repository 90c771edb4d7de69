#!/usr/bin/env bash
# Installs the wheel and the conformance agent into an empty directory, so that the
# conformance suite tests the package as users get it. Run the agent with:
#   DIRECTORY/bin/python DIRECTORY/conformance_agent.py [asyncio]
set -euo pipefail
project=$(cd "${1:?usage: install-agent.sh DIRECTORY}" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")"
pip=(./python.sh -I -m pip --quiet --disable-pip-version-check)
# Build from a copy, because setuptools reuses stale files in the source directory.
mkdir "$project/source"
cp -RL fanfare pyproject.toml README.md LICENSE "$project/source"
"${pip[@]}" wheel --no-deps --no-build-isolation --wheel-dir "$project" "$project/source"
./python.sh -m venv --without-pip "$project"
"${pip[@]}" --python "$project/bin/python" install --constraint requirements-test.txt "$project"/fanfare_client-*.whl
cp conformance_agent.py "$project"
