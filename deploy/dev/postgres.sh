#!/usr/bin/env bash
# Provides PostgreSQL for trying and testing Fanfare.
#
#   deploy/dev/postgres.sh bin           print the directory that contains initdb and postgres
#   deploy/dev/postgres.sh env COMMAND   run COMMAND with FANFARE_TEST_POSTGRES_BIN set to that directory
#   deploy/dev/postgres.sh run COMMAND   run COMMAND with FANFARE_STORE set to the URL of a
#                                    temporary server on POSTGRES_PORT (default 7432)
#
# POSTGRES_VERSION selects a major version. If PostgreSQL is not installed, it comes from
# conda-forge or from the system's apt sources, without root.
# The temporary server trusts all local connections and is deleted when COMMAND exits.
set -euo pipefail

fail() {
	printf 'postgres.sh: %s\n' "$*" >&2
	exit 1
}

version=${POSTGRES_VERSION:-}
# The version becomes part of the name of a directory that conda replaces.
[[ $version != *[^0-9a-z.]* ]] || fail "invalid POSTGRES_VERSION \"$version\"; use a major version such as 17"

# Downloads go outside the checkout, because initdb passes its own path to a shell without escaping
# it. Under root, the server runs as another user, who may be unable to read root's home directory.
cache_dir() {
	if [ "$(id -u)" = 0 ]; then
		echo /var/cache/fanfare
	else
		echo "${XDG_CACHE_HOME:-$HOME/.cache}/fanfare"
	fi
}

# has_binaries succeeds if directory $1 holds PostgreSQL of the requested version, and at least 15.
# The pattern matches output such as "postgres (PostgreSQL) 17.2".
has_binaries() {
	local pattern='\) (([0-9]+)[^ ]*)'
	[ -x "$1/initdb" ] && [ -x "$1/postgres" ] && [[ $("$1/postgres" --version) =~ $pattern ]] || return 1
	if [ "${BASH_REMATCH[2]}" -lt 15 ]; then
		echo "postgres.sh: PostgreSQL ${BASH_REMATCH[1]} in $1 is too old" >&2
		return 1
	fi
	[[ ${BASH_REMATCH[1]} == "$version"* ]]
}

# find_installed prints the directory of an existing installation. It resolves symbolic
# links, because tests also need the programs next to initdb, such as pg_dump.
find_installed() {
	local dir
	if [ -n "${FANFARE_TEST_POSTGRES_BIN:-}" ] && [ -z "$version" ]; then
		has_binaries "$FANFARE_TEST_POSTGRES_BIN" || fail "initdb or postgres not found in FANFARE_TEST_POSTGRES_BIN=$FANFARE_TEST_POSTGRES_BIN"
		echo "$FANFARE_TEST_POSTGRES_BIN"
		return
	fi
	for dir in "$(dirname "$(readlink -f "$(command -v initdb)")")" "$(pg_config --bindir 2>/dev/null)" \
		$(printf '%s\n' /usr/lib/postgresql/*/bin /usr/pgsql-*/bin {/opt/homebrew,/usr/local}/opt/postgresql*/bin | sort -rV); do
		if has_binaries "$dir"; then
			echo "$dir"
			return
		fi
	done
	return 1
}

# install_from_conda installs PostgreSQL from conda-forge and prints its directory.
install_from_conda() {
	local conda prefix package='postgresql>=15'
	[ -z "$version" ] || package=postgresql=$version
	prefix=$(cache_dir)/postgresql$version
	if ! has_binaries "$prefix/bin"; then
		conda=$(command -v micromamba || command -v mamba || command -v conda) &&
			"$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package" >&2 ||
			return 1
	fi
	echo "$prefix/bin"
}

# install_from_apt unpacks the distribution's PostgreSQL, and prints a directory of wrappers that
# set the library path.
install_from_apt() {
	local prefix unpacked libraries program wrappers
	prefix=$(cache_dir)/apt-postgresql$version
	if [ ! -d "$prefix/wrappers" ]; then
		command -v apt-get >/dev/null || return 1
		echo "postgres.sh: downloading PostgreSQL into $prefix" >&2
		"$(dirname "${BASH_SOURCE[0]}")/debian.sh" "$prefix" "postgresql${version:+-$version}" >&2 || return 1
		unpacked=$(echo "$prefix"/usr/lib/postgresql/*)
		[ -d "$unpacked" ] || return 1
		libraries=$("$prefix/run" printenv LD_LIBRARY_PATH)
		wrappers=$(mktemp -d "$prefix/wrappers.XXXXXX") || return 1
		# The client programs are not unpacked if the system already has them.
		for program in {"${unpacked#"$prefix"}","$unpacked"}/bin/*; do
			[ ! -x "$program" ] || printf '#!/bin/bash\nLD_LIBRARY_PATH=%q exec %q "$@"\n' "$libraries" "$program" >"$wrappers/${program##*/}"
		done
		chmod -R 755 "$wrappers"
		mv --no-target-directory "$wrappers" "$prefix/wrappers"
	fi
	has_binaries "$prefix/wrappers" && echo "$prefix/wrappers"
}

find_or_install() {
	find_installed || install_from_conda || install_from_apt || fail "PostgreSQL not found; install micromamba, or PostgreSQL ${version:-15 or newer}:
  sudo apt-get install postgresql                         # Debian 12, Ubuntu 24.04; otherwise see apt.postgresql.org
  sudo dnf install postgresql-server postgresql-contrib   # Fedora
  brew install postgresql@17                              # macOS"
}

# choose_server_user sets $server_user to the user that runs PostgreSQL, which must not be
# root. It sets $as_server_user to a prefix that runs a command as that user.
choose_server_user() {
	server_user=$(id -un)
	as_server_user=(env)
	if [ "$(id -u)" = 0 ]; then
		server_user=postgres
		id "$server_user" >/dev/null 2>&1 || server_user=nobody
		as_server_user=(setpriv "--reuid=$server_user" "--regid=$(id -g "$server_user")" --clear-groups)
	fi
}

run_with_server() {
	local bin port=${POSTGRES_PORT:-7432} exit_code=0 caller_dir=$PWD
	bin=$(find_or_install)
	choose_server_user
	tmp=$(mktemp -d)
	trap clean_up EXIT
	chown "$server_user" "$tmp"
	# Change directory, because $server_user may have no access to the current directory.
	cd "$tmp"
	"${as_server_user[@]}" "$bin/initdb" -D "$tmp/data" -U postgres --auth=trust --encoding=UTF8 --locale=C --no-sync --no-instructions >"$tmp/initdb.log" 2>&1 ||
		fail "initdb failed: $(tail -n 3 "$tmp/initdb.log")"
	# Job control gives the server and the command separate process groups, so Ctrl-C reaches
	# only this script. The script then stops the command first and the server second.
	set -m
	"${as_server_user[@]}" "$bin/postgres" -D "$tmp/data" -c "port=$port" -c listen_addresses=127.0.0.1 -c unix_socket_directories= \
		>"$tmp/postgres.log" 2>&1 &
	server_pid=$!
	await_server
	cd "$caller_dir"
	export FANFARE_STORE="postgres://postgres@127.0.0.1:$port/postgres?sslmode=disable"
	echo "temporary PostgreSQL: $FANFARE_STORE" >&2
	"$@" &
	command_pid=$!
	set +m
	trap 'kill -TERM "$command_pid" 2>/dev/null || true' INT TERM
	# A trapped signal interrupts wait, so repeat until the command has exited.
	while kill -0 "$command_pid" 2>/dev/null; do
		exit_code=0
		wait "$command_pid" || exit_code=$?
	done
	return "$exit_code"
}

# await_server waits until postmaster.pid reports that the server is ready.
await_server() {
	local _
	for _ in $(seq 300); do
		if ! kill -0 "$server_pid" 2>/dev/null; then
			! grep -q 'could not bind.*Address already in use' "$tmp/postgres.log" ||
				fail "port $port is in use; set POSTGRES_PORT to a free port"
			fail "PostgreSQL did not start: $(cat "$tmp/postgres.log")"
		fi
		if grep -q '^ready' "$tmp/data/postmaster.pid" 2>/dev/null; then
			return
		fi
		sleep 0.1
	done
	fail "PostgreSQL was not ready within 30 s: $(tail -n 3 "$tmp/postgres.log")"
}

clean_up() {
	if [ -n "${server_pid:-}" ]; then
		kill -INT "$server_pid" 2>/dev/null || true
		wait "$server_pid" 2>/dev/null || true
	fi
	rm -rf "$tmp"
}

case "${1:-}" in
bin) find_or_install ;;
env)
	bin=$(find_or_install)
	FANFARE_TEST_POSTGRES_BIN=$bin exec "${@:2}"
	;;
run)
	shift
	[ $# -gt 0 ] || fail "usage: postgres.sh run COMMAND"
	run_with_server "$@"
	;;
*) fail "usage: postgres.sh bin | env COMMAND | run COMMAND" ;;
esac
