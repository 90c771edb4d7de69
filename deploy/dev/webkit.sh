#!/usr/bin/env bash
# Opens a URL in WebKitGTK's MiniBrowser on a virtual display, until this script is killed.
#
#   deploy/dev/webkit.sh DIRECTORY URL
#
# DIRECTORY holds WebKitGTK and Xvfb, unpacked by debian.sh. Both start helper programs by absolute
# path, so DIRECTORY is mounted over /usr in a private namespace.
set -euo pipefail

export WEBKIT_DISABLE_COMPOSITING_MODE=1 GDK_BACKEND=x11 NO_AT_BRIDGE=1
exec unshare --map-root-user --mount-proc --pid --kill-child bash -ec '
	[ ! -d "$1/usr" ] || mount -t overlay -o "lowerdir=$1/usr:/usr" overlay /usr
	read -r display < <("$1/run" Xvfb -displayfd 1 -nolisten tcp -nolisten unix)
	DISPLAY=:$display "$1/run" /usr/lib/*/webkit2gtk-4.1/MiniBrowser "$2"
' - "$@"
