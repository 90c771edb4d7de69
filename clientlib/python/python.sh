#!/usr/bin/env bash
# Runs Python with the client and its dependencies importable. The first run creates a
# virtualenv under .tools. Set FANFARE_TEST_PYTHON to use your own interpreter instead.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ -z "${FANFARE_TEST_PYTHON:-}" ]; then
	venv=$here/../../.tools/python-$(cksum <"$here/requirements-test.txt" | cut -d ' ' -f 1)
	"$here/../../deploy/dev/venv.sh" "$venv" --requirement "$here/requirements-test.txt"
fi

# Keep __pycache__ out of gen/, which must contain only generated code.
export PYTHONDONTWRITEBYTECODE=1
PYTHONPATH=$here exec "${FANFARE_TEST_PYTHON:-$venv/bin/python}" "$@"
