#!/usr/bin/env bash
# Usage: run.sh FANFARE PYTHON
# Runs the adapter and the publisher with a temporary Fanfare server.
set -euo pipefail
example_dir=$(dirname "${BASH_SOURCE[0]}")
socket_dir=$(mktemp -d)
export FANFARE_SERVER=unix://$socket_dir/grpc PYTHONPATH=$example_dir/../../gen/python
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -r "$socket_dir"' EXIT

# In a process group of its own, the server gets only the signal from the trap, and not Ctrl-C too.
set -m
"$1" serve --grpc "$FANFARE_SERVER" --http off --store sqlite::memory: --drain-delay 0 --log-level warn &
set +m
until "$1" health >/dev/null 2>&1; do
	kill -0 $! # Fails if the server has exited.
	sleep 0.1
done
"$2" "$example_dir/publisher.py" demo 1 --count 1000 --interval 1 &
"$2" "$example_dir/adapter.py" --port "${PORT:-7495}" &
wait $!
