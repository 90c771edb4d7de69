#!/usr/bin/env bash
# Usage: venv.sh DIRECTORY PIP_INSTALL_ARGUMENT...
# Creates a Python virtual environment, unless DIRECTORY/installed exists. Concurrent calls
# wait for each other.
set -euo pipefail
venv=$1
shift
mkdir -p "$venv"
exec 9>"$venv/lock" </dev/null >&2
if command -v flock >/dev/null; then flock 9; fi
if [ -e "$venv/installed" ]; then exit; fi

install=(install --quiet --disable-pip-version-check)
if python3 -c 'import ensurepip' 2>/dev/null; then
	python3 -m venv "$venv"
else
	# Debian and Ubuntu package ensurepip separately. The pip wheel can install itself.
	python3 -m venv --without-pip "$venv"
	wheel=$(compgen -G '/usr/share/python-wheels/pip-*.whl') || {
		"$(dirname "${BASH_SOURCE[0]}")/debian.sh" "$venv/debian" python3-pip-whl
		wheel=$(echo "$venv"/debian/usr/share/python-wheels/pip-*.whl)
	}
	"$venv/bin/python" "$wheel/pip" "${install[@]}" --ignore-installed "$wheel"
fi
"$venv/bin/python" -m pip "${install[@]}" "$@"
touch "$venv/installed"
