#!/usr/bin/env bash
# Runs a command in new network, mount and PID namespaces, with an empty /run. When the command
# or this script's parent ends, even by SIGKILL, the kernel removes every process, network
# interface and file in /run that the command created.
#
#   deploy/dev/unshare.sh COMMAND
set -euo pipefail

unshare=(unshare --net --mount --ipc --pid --fork --kill-child --mount-proc)
[ "$(id -u)" = 0 ] || unshare+=(--map-root-user)

# PostgreSQL refuses to run as root, so the test also needs a user namespace.
if ! "${unshare[@]}" setpriv unshare --map-user=65534 true; then
	echo 'unshare.sh: cannot create namespaces; run on Linux with util-linux 2.35 or later, as root or with unprivileged user namespaces enabled' >&2
	exit 1
fi

# The final exit keeps the shell running as process 1, which reaps orphans.
exec setpriv --pdeathsig KILL "${unshare[@]}" bash -ec 'mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /dev/shm; "$@"; exit' - "$@"
