# Development tools, installed on demand. A Go tool's directory name includes its version, so
# changing a version here triggers a new install. npm and Python packages are in deploy/dev/packages.
TOOLS := $(CURDIR)/.tools

# Make cannot quote file names, and the tools also put their paths into scripts and search paths.
# If the checkout's path has special characters, allow only targets that use no
# absolute path. The shell reads the path itself, so that it is never parsed as a command.
PORTABLE_TARGETS := help build run test test-unit orders approvals docs clean
PLAIN_PATH := $(shell LC_ALL=C; cd -P . && [[ $${PWD//[\/._+@-]} != *[[:space:][:punct:]]* ]] && echo yes)
ifneq ($(findstring \,$(CURDIR)),)
$(error unsupported checkout path "$(CURDIR)": go:embed fails in a path with a backslash; move the checkout)
else ifneq ($(PLAIN_PATH),yes)
ifneq ($(filter-out $(PORTABLE_TARGETS),$(MAKECMDGOALS)),)
$(error unsupported checkout path "$(CURDIR)" for $(filter-out $(PORTABLE_TARGETS),$(MAKECMDGOALS)); move the checkout to a path with only letters, digits and / . _ + @ -)
endif
# The rules below do not run, but make still parses them.
TOOLS := .tools
endif

# Portable targets use gotestsum, so its path is relative.
GOTESTSUM := .tools/gotestsum-v1.13.0/gotestsum
GOLANGCI_LINT := $(TOOLS)/golangci-lint-v2.16.0/golangci-lint
ACTIONLINT := $(TOOLS)/actionlint-v1.7.12/actionlint
GOVULNCHECK := $(TOOLS)/govulncheck-v1.11.0/govulncheck
APIDIFF := $(TOOLS)/apidiff-v0.0.0-20261211212107-2c960c75c82f/apidiff
HEALTH_PROBE := $(TOOLS)/grpc-health-probe-v0.4.65/grpc-health-probe
PROTOC_GEN_GO := $(TOOLS)/protoc-gen-go-v1.36.12/protoc-gen-go
PROTOC_GEN_GO_GRPC := $(TOOLS)/protoc-gen-go-grpc-v1.6.2/protoc-gen-go-grpc
PROTOC_GEN_OPENAPIV2 := $(TOOLS)/protoc-gen-openapiv2-v2.35.0/protoc-gen-openapiv2

.tools/gotestsum-%/gotestsum:
	GOBIN="$$PWD/$(@D)" go install gotest.tools/gotestsum@$*

$(TOOLS)/golangci-lint-%/golangci-lint:
	GOBIN='$(@D)' go install github.com/golangci/golangci-lint/v2/cmd/golangci-lint@$*

$(TOOLS)/actionlint-%/actionlint:
	GOBIN='$(@D)' go install github.com/rhysd/actionlint/cmd/actionlint@$*

$(TOOLS)/govulncheck-%/govulncheck:
	GOBIN='$(@D)' go install golang.org/x/vuln/cmd/govulncheck@$*

$(TOOLS)/apidiff-%/apidiff:
	GOBIN='$(@D)' go install golang.org/x/exp/cmd/apidiff@$*

$(TOOLS)/grpc-health-probe-%/grpc-health-probe:
	GOBIN='$(@D)' go install github.com/grpc-ecosystem/grpc-health-probe@$*

$(TOOLS)/protoc-gen-go-%/protoc-gen-go:
	GOBIN='$(@D)' go install google.golang.org/protobuf/cmd/protoc-gen-go@$*

$(TOOLS)/protoc-gen-go-grpc-%/protoc-gen-go-grpc:
	GOBIN='$(@D)' go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@$*

$(TOOLS)/protoc-gen-openapiv2-%/protoc-gen-openapiv2:
	GOBIN='$(@D)' go install github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-openapiv2@$*

# Each directory in deploy/dev/packages is a set of npm packages, Python packages or both. These
# rules install a set into $(TOOLS)/SET, and do so again when its lock file changes.
$(TOOLS)/%/npm-installed: deploy/dev/packages/%/package-lock.json deploy/dev/packages/%/package.json
	mkdir -p '$(@D)'
	cp $^ '$(@D)'
	cd '$(@D)' && npm ci --no-audit --no-fund --ignore-scripts --loglevel=error
	touch '$@'

$(TOOLS)/%/pip-installed: deploy/dev/packages/%/requirements.txt
	rm -rf '$(@D)'/{bin,lib,installed}
	deploy/dev/venv.sh '$(@D)' --requirement '$<'
	touch '$@'

export FANFARE_TEST_E2E_PACKAGES := $(TOOLS)/e2e
export FANFARE_TEST_COMPAT_PACKAGES := $(TOOLS)/compat
COMPAT_PACKAGES := $(TOOLS)/compat/npm-installed $(TOOLS)/compat/pip-installed
REACT_VERSION := 19
export FANFARE_TEST_REACT := $(TOOLS)/$(if $(filter 19,$(REACT_VERSION)),e2e,react$(REACT_VERSION))
export FANFARE_TEST_GRPCIO_TOOLS := $(TOOLS)/e2e/bin/python

BUF := $(TOOLS)/generate/node_modules/.bin/buf
GO_PLUGINS := $(PROTOC_GEN_GO) $(PROTOC_GEN_GO_GRPC) $(PROTOC_GEN_OPENAPIV2)
GENERATORS := $(TOOLS)/generate/npm-installed $(TOOLS)/generate/pip-installed $(GO_PLUGINS)
BUF_GENERATE := PATH='$(subst $() ,:,$(dir $(GO_PLUGINS) $(BUF)))':"$$PATH" $(BUF) generate

# End-to-end tests use the installed browser and nginx if present. Otherwise the rules below
# unpack Debian's packages.
export FANFARE_TEST_CHROMIUM ?= $(or $(shell command -v google-chrome || command -v chromium),$(TOOLS)/chromium/chromium)
export FANFARE_TEST_NGINX ?= $(or $(shell PATH="$$PATH:/usr/sbin" command -v nginx),$(TOOLS)/nginx/nginx)
export FANFARE_TEST_HEALTH_PROBE ?= $(HEALTH_PROBE)
E2E_TOOLS := $(TOOLS)/e2e/npm-installed $(TOOLS)/e2e/pip-installed $(FANFARE_TEST_REACT)/npm-installed \
	$(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM) $(FANFARE_TEST_NGINX) $(FANFARE_TEST_HEALTH_PROBE))

$(TOOLS)/chromium/chromium:
	deploy/dev/debian.sh '$(@D)' chromium fonts-dejavu-core
	printf '#!/bin/sh\nexec "$(@D)/run" "$(@D)/usr/lib/chromium/chromium" "$$@"\n' >'$@'
	chmod +x '$@'

$(TOOLS)/nginx/nginx:
	deploy/dev/debian.sh '$(@D)' nginx
	printf '#!/bin/sh\nexec "$(@D)/run" "$(@D)/usr/sbin/nginx" "$$@"\n' >'$@'
	chmod +x '$@'

# The browsers for test-browsers. Ubuntu has no firefox-esr package, so Firefox must be installed there.
export FANFARE_TEST_FIREFOX ?= $(or $(shell command -v firefox-esr || command -v firefox),$(TOOLS)/firefox/firefox)
export FANFARE_TEST_WEBKIT := $(TOOLS)/webkit

$(TOOLS)/firefox/firefox:
	deploy/dev/debian.sh '$(@D)' firefox-esr fonts-dejavu-core
	printf '#!/bin/sh\nexec "$(@D)/run" "$(@D)/usr/lib/firefox-esr/firefox-esr" "$$@"\n' >'$@'
	chmod +x '$@'

$(FANFARE_TEST_WEBKIT)/run:
	deploy/dev/debian.sh '$(@D)' libwebkit2gtk-4.1-0 xvfb fonts-dejavu-core

# deploy/haproxy needs HAProxy 3.1 or later, which Debian 12 and 13 and Ubuntu 24.04 lack. Unless
# one is installed, it comes from Debian 14 (forky), and starts in the same way as PgBouncer below.
# That release still changes, so only the nightly suites use HAProxy.
INSTALLED_HAPROXY := $(shell PATH="$$PATH:/usr/sbin"; haproxy -cc 'version_atleast(3.1)' &>/dev/null && command -v haproxy)
export FANFARE_TEST_HAPROXY ?= $(or $(INSTALLED_HAPROXY),$(TOOLS)/haproxy-forky/haproxy)

$(TOOLS)/haproxy-%/haproxy:
	DEBIAN_SUITE=$* deploy/dev/debian.sh '$(@D)' haproxy
	printf '#!/bin/sh\nexec "$(@D)/run" "%s" "$(@D)/usr/sbin/haproxy" "$$@"\n' "$$(find '$(@D)' -type f -name 'ld-linux*')" >'$@'
	chmod +x '$@'

# The release that test-upgrade, test-deploy and apidiff start from.
PREVIOUS_RELEASE := c1fec69b
export FANFARE_TEST_PREVIOUS_SOURCE ?= $(TOOLS)/source-$(PREVIOUS_RELEASE)

$(TOOLS)/source-%/bin/fanfare:
	@git cat-file -e '$*^{commit}' || { echo 'commit $* not found; fetch the Git history, or set FANFARE_TEST_PREVIOUS_SOURCE to its source tree after "make build"' >&2; exit 1; }
	mkdir -p '$(@D)'
	git archive '$*' | tar -x -C '$(TOOLS)/source-$*'
	go build -C '$(TOOLS)/source-$*' -buildvcs=false -trimpath -o '$@' ./cmd/fanfare

export FANFARE_TEST_PREVIOUS_CHART ?= $(TOOLS)/chart-$(PREVIOUS_RELEASE).tgz

$(TOOLS)/chart-%.tgz:
	@git cat-file -e '$*^{commit}' || { echo 'commit $* not found; fetch the Git history, or set FANFARE_TEST_PREVIOUS_CHART to its chart' >&2; exit 1; }
	mkdir -p '$(@D)'
	git archive --prefix fanfare/ --output '$@' '$*:deploy/helm/fanfare'

# Prometheus comes from Debian, because conda-forge's package lacks promtool. Each WITH_*
# variable is a command prefix that runs a command with access to the named tools.
WITH_PROMETHEUS := $(TOOLS)/prometheus/run

$(WITH_PROMETHEUS):
	deploy/dev/debian.sh '$(@D)' prometheus

# The servers that bench-peers compares with Fanfare.
CENTRIFUGO := $(TOOLS)/centrifugo-v6.9.1/centrifugo
NATS_SERVER := $(TOOLS)/nats-server-v2.15.4/nats-server
NCHAN := $(TOOLS)/nchan

$(TOOLS)/centrifugo-%/centrifugo:
	GOBIN='$(@D)' go install github.com/centrifugal/centrifugo/v6@$*

$(TOOLS)/nats-server-%/nats-server:
	GOBIN='$(@D)' go install github.com/nats-io/nats-server/v2@$*

# Nchan creates /var/lib/nginx/body whatever the configuration says, which fails unless nginx
# is installed. The rule replaces that path with a relative one of the same length.
$(NCHAN)/installed:
	deploy/dev/debian.sh '$(@D)' nginx libnginx-mod-nchan
	find '$(@D)' -name ngx_nchan_module.so -exec env LC_ALL=C sed -i 's|/var/lib/nginx/body|./nchan_message_tmp|' {} +
	touch '$@'

# Patroni, etcd and HAProxy for test-cluster.
CLUSTER := $(TOOLS)/cluster
WITH_CLUSTER := PATH='$(CLUSTER)/usr/sbin:$(CLUSTER)/bin':"$$PATH:/usr/sbin" PYTHONPATH='$(CLUSTER)/usr/lib/python3/dist-packages' $(CLUSTER)/run

$(CLUSTER)/run:
	deploy/dev/debian.sh '$(@D)' patroni python3-etcd etcd-server haproxy iproute2

# Drivers and poolers for test-compat. Debian 12 (bookworm) has PgBouncer 1.18, which
# lacks support for prepared statements, and Debian 13 (trixie) has 1.24.
WITH_JDBC := $(TOOLS)/jdbc/run
PGBOUNCER_OLD := $(TOOLS)/pgbouncer-bookworm/pgbouncer
PGBOUNCER_NEW := $(TOOLS)/pgbouncer-trixie/pgbouncer
COMPAT_TOOLS := $(COMPAT_PACKAGES) $(WITH_JDBC) $(PGBOUNCER_OLD) $(PGBOUNCER_NEW)
WITH_COMPAT_TOOLS := NODE_PATH='$(TOOLS)/compat/node_modules' PATH='$(TOOLS)/compat/bin':"$$PATH" \
	FANFARE_TEST_PGBOUNCER_OLD='$(PGBOUNCER_OLD)' FANFARE_TEST_PGBOUNCER_NEW='$(PGBOUNCER_NEW)' $(WITH_JDBC)

$(WITH_JDBC):
	deploy/dev/debian.sh '$(@D)' libpostgresql-jdbc-java

# A program from another Debian release needs that release's dynamic loader, so the wrapper
# script starts PgBouncer through the unpacked ld-linux.
$(TOOLS)/pgbouncer-%/pgbouncer:
	DEBIAN_SUITE=$* deploy/dev/debian.sh '$(@D)' pgbouncer
	printf '#!/bin/sh\nexec "$(@D)/run" "%s" "$(@D)/usr/sbin/pgbouncer" "$$@"\n' "$$(find '$(@D)' -type f -name 'ld-linux*')" >'$@'
	chmod +x '$@'

# Large programs are downloaded instead of built from source.
# $(call prebuilt,PACKAGE,PROGRAM) expands to the path of PROGRAM if it is on PATH.
# Otherwise it expands to a path under $(TOOLS)/conda, and the rule below installs
# PACKAGE there from conda-forge.
prebuilt = $(or $(shell command -v $(2)),$(TOOLS)/conda/$(1)/bin/$(2))

$(TOOLS)/conda/%: package = $(firstword $(subst /, ,$*))
$(TOOLS)/conda/%:
	@conda=$$(command -v micromamba || command -v mamba || command -v conda) || \
		{ echo '$(@F) not found; put it on PATH, for example with: conda install -c conda-forge $(package)' >&2; exit 1; }; \
	[ -x '$@' ] || "$$conda" create --yes --quiet --prefix '$(TOOLS)/conda/$(package)' --override-channels --channel conda-forge '$(package)'

# examples/java needs Maven 3.10, which neither Debian nor conda-forge has.
MAVEN_VERSION := 3.10.3
MAVEN_SHA256 := b1700e1b386c37af31b844749c33b478b7074646af6bd7f399eede47538176a1
MAVEN := $(TOOLS)/apache-maven-$(MAVEN_VERSION)/bin/mvn

$(MAVEN):
	curl --fail --silent --show-error --create-dirs --output '$(TOOLS)/maven.tar.gz' \
		https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$(MAVEN_VERSION)/apache-maven-$(MAVEN_VERSION)-bin.tar.gz
	sha256sum --check --quiet <<<'$(MAVEN_SHA256)  $(TOOLS)/maven.tar.gz'
	tar -xzf '$(TOOLS)/maven.tar.gz' -C '$(TOOLS)'

export FANFARE_TEST_GRPCURL ?= $(call prebuilt,grpcurl,grpcurl)
COMPAT_TOOLS += $(filter $(TOOLS)/%,$(FANFARE_TEST_GRPCURL) $(FANFARE_TEST_HEALTH_PROBE))

export FANFARE_TEST_SCHEMA_TOOLS := $(TOOLS)/schema-tools
export FANFARE_TEST_JEST := $(TOOLS)/jest
COMPAT_TOOLS += $(FANFARE_TEST_SCHEMA_TOOLS)/npm-installed $(FANFARE_TEST_JEST)/npm-installed

# Ruby with Rails 6.1, from Debian 12. It starts in the same way as PgBouncer above.
export FANFARE_TEST_RAILS := $(TOOLS)/rails-bookworm/ruby

$(TOOLS)/rails-%/ruby:
	DEBIAN_SUITE=$* deploy/dev/debian.sh '$(@D)' ruby ruby-railties ruby-activerecord ruby-pg ruby-minitest rake tzdata
	printf '#!/bin/sh\nexport RUBYLIB="%s" GEM_PATH="%s"\nexec "$(@D)/run" "%s" "$(@D)/usr/bin/ruby" "$$@"\n' \
		"$$(printf '%s:' '$(@D)'/usr/lib/{,*-linux-gnu/}ruby/{vendor_ruby,vendor_ruby/3.*,3.*})" \
		"$$(printf '%s:' '$(@D)'/usr/{{share,lib/*-linux-gnu}/rubygems-integration,lib/ruby/gems}/*)" \
		"$$(find '$(@D)' -type f -name 'ld-linux*')" >'$@'
	chmod +x '$@'

BUILDAH := $(or $(shell command -v buildah),$(TOOLS)/buildah-rpath/buildah)
RELEASE_TOOLS = $(HELM) $(GORELEASER) $(BUILDAH)
WITH_RELEASE_TOOLS = PATH="$$PATH":'$(subst $() ,:,$(dir $(RELEASE_TOOLS)))'

# buildah starts copies of itself with an empty environment, so the path of its libraries
# must be in the binary.
$(TOOLS)/buildah-rpath/buildah:
	deploy/dev/debian.sh '$(@D)' buildah patchelf
	'$(@D)/run' patchelf --force-rpath --set-rpath "$$('$(@D)/run' printenv LD_LIBRARY_PATH)" --output '$@' '$(@D)/usr/bin/buildah'

DEPLOY_TOOLS = $(HELM) $(COMPOSE) $(GORELEASER) $(filter $(TOOLS)/%,$(FANFARE_TEST_HAPROXY)) $(call prebuilt,openssl,openssl) \
	$(call prebuilt,etcd,etcd) $(call prebuilt,kubernetes-server,kube-apiserver) $(call prebuilt,kubernetes-client,kubectl)
HELM := $(call prebuilt,kubernetes-helm,helm)
COMPOSE := $(call prebuilt,docker-compose,docker-compose)
GORELEASER := $(call prebuilt,goreleaser,goreleaser)
