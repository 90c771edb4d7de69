#!/usr/bin/env bash
# Unpacks Debian or Ubuntu packages into a directory. It needs no root and installs nothing.
#
#   deploy/dev/debian.sh DIRECTORY PACKAGE...
#
# DIRECTORY receives the packages and dependencies that are not already installed. It must
# be absent, empty, or the result of an earlier run, which is left as it is.
# "DIRECTORY/run COMMAND" then runs a command with those packages on its search paths.
#
# If DEBIAN_SUITE is set, the packages and all their dependencies, including the C library,
# come from that Debian release. The package debian-archive-keyring must then be installed.
# If the system's apt sources include no Debian mirror, set DEBIAN_MIRROR to a mirror's URL.
set -euo pipefail

fail() {
	printf 'debian.sh: %s\n' "$*" >&2
	exit 1
}

[ $# -ge 2 ] || fail "usage: debian.sh DIRECTORY PACKAGE..."
if ! command -v apt-get >/dev/null || ! command -v dpkg >/dev/null; then
	fail "apt-get not found; Debian 12 or 13 or Ubuntu 24.04 is required to unpack: ${*:2}"
fi

target=$(realpath --canonicalize-missing -- "$1")
shift
if [ -e "$target" ] && [ -n "$(ls -A "$target")" ] && [ ! -x "$target/run" ]; then
	fail "$target is not empty; choose a new directory"
fi
mkdir -p "$(dirname "$target")"
# Serialize concurrent runs for the same directory, and stop if an earlier run has filled it.
if command -v flock >/dev/null; then
	exec 9>>"$target.lock"
	flock 9
fi
[ ! -x "$target/run" ] || exit 0

# Work on the target's file system, so that the final rename is atomic.
tmp=$(mktemp -d "$target.XXXXXX")
trap 'rm -rf "$tmp"' EXIT
mkdir -p "$tmp/lists/partial" "$tmp/cache/archives/partial" "$tmp/debs" "$tmp/root"

# Give apt its own package lists and cache, so that it needs neither root nor the system's
# apt lock.
export LC_ALL=C
apt=(apt-get -q -o "Dir::State::Lists=$tmp/lists" -o "Dir::Cache=$tmp/cache"
	-o "APT::Sandbox::User=$(id -un)" -o Debug::NoLocking=1 -o Acquire::Retries=3)
if [ -n "${DEBIAN_SUITE:-}" ]; then
	mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Component: main' | awk '/\/debian(\.list)?\/?$/ && !found++')}
	[ -n "$mirror" ] || fail "no Debian mirror in the apt sources; set DEBIAN_MIRROR to its URL"
	echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] $mirror $DEBIAN_SUITE main" >"$tmp/sources.list"
	apt+=(-o "Dir::Etc::SourceList=$tmp/sources.list" -o Dir::Etc::SourceParts=- -o Dir::State::Status=/dev/null)
fi

"${apt[@]}" update >"$tmp/log" 2>&1 || fail "apt-get update failed: $(tail -n 3 "$tmp/log")"
# An unreachable source is only a warning above, so keep that log for the next error.
"${apt[@]}" install --simulate --no-install-recommends "$@" >"$tmp/plan" 2>>"$tmp/log" ||
	fail "apt-get cannot resolve $*: $(tail -n 3 "$tmp/log")"

# Extract NAME=VERSION for each package that apt would install. The simulation prints
# "Inst NAME (VERSION ...)" or, for upgrades, "Inst NAME [OLD] (VERSION ...)".
sed -nE 's/^Inst ([^ ]+) (\[[^]]*\] )?\(([^ ]+) .*/\1=\3/p' "$tmp/plan" >"$tmp/missing"

if [ -s "$tmp/missing" ]; then
	(cd "$tmp/debs" && xargs -a "$tmp/missing" "${apt[@]}" download) >"$tmp/log" 2>&1 ||
		fail "apt-get download failed: $(tail -n 3 "$tmp/log")"
	for file in "$tmp"/debs/*.deb; do
		dpkg -x "$file" "$tmp/root"
	done
fi

cat >"$tmp/root/run" <<'RUN'
#!/usr/bin/env bash
# Runs a command with the packages in this directory on its search paths.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
join() {
	local IFS=:
	echo "$*"
}
shopt -s nullglob
libraries=("$here"/usr/lib/*-linux-gnu* "$here"/lib/*-linux-gnu* "$here"/usr/lib/*-linux-gnu*/pulseaudio)
export PATH="$here/usr/bin:$PATH"
if [ ${#libraries[@]} -gt 0 ]; then
	export LD_LIBRARY_PATH="$(join "${libraries[@]}")${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
fi
export CLASSPATH="$here/usr/share/java/*:/usr/share/java/*${CLASSPATH:+:$CLASSPATH}"
exec "$@"
RUN
chmod 755 "$tmp/root" "$tmp/root/run"
# This fails rather than replace a directory that has files.
mv --no-target-directory "$tmp/root" "$target"
