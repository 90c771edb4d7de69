#!/usr/bin/env bash
# Builds the wheel and installs it into an empty directory, so that the conformance suite
# tests the same package that users install. Also copies the agent, the program through
# which the suite controls the client. Run the agent with:
#   DIRECTORY/bin/python DIRECTORY/conformance_agent.py [asyncio]
set -euo pipefail
install_dir=$(cd "${1:?usage: install-agent.sh DIRECTORY}" && pwd)
[ -z "$(ls -A "$install_dir")" ] || { echo "install-agent.sh: $install_dir is not empty; choose an empty directory" >&2; exit 1; }
cd "$(dirname "${BASH_SOURCE[0]}")"
# Keep the source directory off the module path, where python.sh would put it. pip would
# take an egg-info directory from an earlier build for an installed client and skip the wheel.
python=$(./python.sh -c 'import sys; print(sys.executable)')
unset PYTHONPATH
pip=("$python" -I -m pip --quiet --disable-pip-version-check)
# Build from a copy, because setuptools reuses stale files in the source directory.
mkdir "$install_dir/source"
cp -RL fanfare pyproject.toml setup.py README.md LICENSE "$install_dir/source"
"${pip[@]}" wheel --no-deps --no-build-isolation --wheel-dir "$install_dir" "$install_dir/source"
"$python" -m venv --without-pip "$install_dir"
"${pip[@]}" --python "$install_dir/bin/python" install --constraint ../../deploy/dev/packages/python-client/requirements.txt "$install_dir"/fanfare_client-*.whl
cp conformance_agent.py "$install_dir"
