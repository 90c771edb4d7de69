#!/usr/bin/env bash
# Runs Python with the client and its dependencies importable. The first run creates a
# virtualenv under .tools. Set FANFARE_TEST_PYTHON to use your own interpreter instead.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ -z "${FANFARE_TEST_PYTHON:-}" ]; then
	lock=$here/../../deploy/dev/packages/python-client/requirements.txt
	venv=$here/../../.tools/python-$(cksum <"$lock" | cut -d ' ' -f 1)
	"$here/../../deploy/dev/venv.sh" "$venv" --requirement "$lock"
fi

# Keep __pycache__ out of gen/, which must contain only generated code.
export PYTHONDONTWRITEBYTECODE=1
PYTHONPATH=$here exec "${FANFARE_TEST_PYTHON:-$venv/bin/python}" "$@"
