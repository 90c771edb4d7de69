#!/usr/bin/env bash
# Usage: venv.sh DIRECTORY PIP_INSTALL_ARGUMENT...
# Creates a Python virtual environment and installs packages into it. Does nothing if the
# marker file DIRECTORY/installed exists. Concurrent calls run one at a time.
set -euo pipefail
venv=$1
shift
mkdir -p "$venv"
# Open the lock file as descriptor 9. Also read from /dev/null and print to standard
# error, so that pip does not interfere with the caller's standard input and output.
exec 9>"$venv/lock" </dev/null >&2
if command -v flock >/dev/null; then flock 9; fi
if [ -e "$venv/installed" ]; then exit; fi

install_args=(install --quiet --disable-pip-version-check)
if python3 -c 'import ensurepip' 2>/dev/null; then
	python3 -m venv "$venv"
else
	# On Debian and Ubuntu, ensurepip is in a separate package that may be missing. Install
	# pip by running it directly from its wheel file instead.
	python3 -m venv --without-pip "$venv"
	wheel=$(compgen -G '/usr/share/python-wheels/pip-*.whl') || {
		"$(dirname "${BASH_SOURCE[0]}")/debian.sh" "$venv/debian" python3-pip-whl
		wheel=$(echo "$venv"/debian/usr/share/python-wheels/pip-*.whl)
	}
	"$venv/bin/python" "$wheel/pip" "${install_args[@]}" --ignore-installed "$wheel"
fi
"$venv/bin/python" -m pip "${install_args[@]}" "$@"
touch "$venv/installed"
