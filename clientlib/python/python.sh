#!/usr/bin/env bash
# Runs Python with the client and its dependencies importable. The first run creates a
# virtualenv under .tools. Set FANFARE_PYTHON to use your own interpreter instead.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
grpcio=1.71.0
protobuf=5.29.5
venv=$here/../../.tools/python-grpcio-$grpcio-protobuf-$protobuf

if [ -z "${FANFARE_PYTHON:-}" ] && ! [ -e "$venv/installed" ]; then
	mkdir -p "$venv"
	(
		# Conformance agents and tests may start concurrently.
		if command -v flock >/dev/null; then flock 9; fi
		[ -e "$venv/installed" ] && exit
		python3 -m venv "$venv" || {
			echo "cannot create a virtualenv; install Python 3.9 or later (Debian: apt-get install python3-venv)"
			exit 1
		}
		"$venv/bin/pip" install --quiet --disable-pip-version-check "grpcio==$grpcio" "protobuf==$protobuf"
		touch "$venv/installed"
	) 9>"$venv/lock" </dev/null >&2
fi

# Keep __pycache__ out of gen/, which must contain only generated code.
export PYTHONDONTWRITEBYTECODE=1
PYTHONPATH=$here exec "${FANFARE_PYTHON:-$venv/bin/python}" "$@"
