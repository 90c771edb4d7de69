# Development tools, installed on demand. Each directory name includes the tool's version,
# so changing a version here triggers a new install.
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
GOLANGCI_LINT := $(TOOLS)/golangci-lint-v2.15.0/golangci-lint
ACTIONLINT := $(TOOLS)/actionlint-v1.7.12/actionlint
GOVULNCHECK := $(TOOLS)/govulncheck-v1.11.0/govulncheck
APIDIFF := $(TOOLS)/apidiff-v0.0.0-20261121134650-e1094eeca1b5/apidiff
HEALTH_PROBE := $(TOOLS)/grpc-health-probe-v0.4.63/grpc-health-probe
PROTOC_GEN_GO := $(TOOLS)/protoc-gen-go-v1.36.12/protoc-gen-go
PROTOC_GEN_GO_GRPC := $(TOOLS)/protoc-gen-go-grpc-v1.6.2/protoc-gen-go-grpc
PROTOC_GEN_OPENAPIV2 := $(TOOLS)/protoc-gen-openapiv2-v2.33.0/protoc-gen-openapiv2
BUF := $(TOOLS)/buf-1.75.0/node_modules/.bin/buf
PROTOC_GEN_ES := $(TOOLS)/protoc-gen-es-2.17.0/node_modules/.bin/protoc-gen-es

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

$(TOOLS)/buf-%/node_modules/.bin/buf:
	npm install --silent --no-audit --no-fund --prefix '$(TOOLS)/buf-$*' @bufbuild/buf@$*

$(TOOLS)/protoc-gen-es-%/node_modules/.bin/protoc-gen-es:
	npm install --silent --no-audit --no-fund --prefix '$(TOOLS)/protoc-gen-es-$*' @bufbuild/protoc-gen-es@$*

# Generated Python code does not load with a grpcio or protobuf version older than the
# version that generated it. The code is therefore generated with the oldest versions that
# the client supports.
GRPCIO_OLDEST := 1.80.0
PROTOBUF_OLDEST := 6.31.1
GRPCIO_TOOLS := $(TOOLS)/grpcio-tools-$(GRPCIO_OLDEST)-$(PROTOBUF_OLDEST)
PYTHON_LINT_PYPI := ruff==0.17.8 mypy==2.5.0 types-protobuf==7.37.0.20261218
PYTHON_LINT := $(TOOLS)/python-lint-$(firstword $(shell echo $(PYTHON_LINT_PYPI) | cksum))

$(GRPCIO_TOOLS)/installed:
	deploy/dev/venv.sh '$(@D)' grpcio-tools==$(GRPCIO_OLDEST) grpcio==$(GRPCIO_OLDEST) protobuf==$(PROTOBUF_OLDEST)

$(PYTHON_LINT)/installed:
	deploy/dev/venv.sh '$(@D)' --no-compile $(PYTHON_LINT_PYPI)

PLUGINS := $(PROTOC_GEN_GO) $(PROTOC_GEN_GO_GRPC) $(PROTOC_GEN_ES) $(PROTOC_GEN_OPENAPIV2)
GENERATORS := $(BUF) $(GRPCIO_TOOLS)/installed $(PLUGINS)
BUF_GENERATE := PATH='$(subst $() ,:,$(dir $(PLUGINS)))':"$$PATH" $(BUF) generate

# End-to-end tests use the installed browser and nginx if present. Otherwise the rules below
# unpack Debian's packages.
export FANFARE_TEST_CHROMIUM ?= $(or $(shell command -v google-chrome || command -v chromium),$(TOOLS)/chromium/chromium)
export FANFARE_TEST_NGINX ?= $(or $(shell PATH="$$PATH:/usr/sbin" command -v nginx),$(TOOLS)/nginx/nginx)
export FANFARE_TEST_HEALTH_PROBE ?= $(HEALTH_PROBE)
E2E_TOOLS := $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM) $(FANFARE_TEST_NGINX) $(FANFARE_TEST_HEALTH_PROBE))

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

# The project in which clientlib/browser/e2e builds the page of docs/guides/react.md.
# The directory name is a checksum of the versions.
REACT_VERSION := 19
REACT_18 := react@18.3.1 react-dom@18.3.1 @types/react@18.3.33 @types/react-dom@18.3.7
REACT_19 := react@19.3.1 react-dom@19.3.1 @types/react@19.3.4 @types/react-dom@19.3.0
REACT_NPM := $(REACT_$(REACT_VERSION)) typescript@7.1.2 vite@8.4.6 @tanstack/react-query@5.108.9 swr@2.5.1 jose@6.3.1 pg@8.23.1
export FANFARE_TEST_REACT := $(TOOLS)/react-$(firstword $(shell echo $(REACT_NPM) | cksum))
E2E_TOOLS += $(FANFARE_TEST_REACT)/installed

$(FANFARE_TEST_REACT)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(REACT_NPM)
	touch '$@'

# The packages with which clientlib/browser/e2e runs docs/guides/django-htmx.md and docs/guides/vue.md.
# The directory name is a checksum of the versions.
WEB_GUIDES_NPM := htmx.org@4.0.1 htmx2@npm:htmx.org@2.0.11 vue@3.5.48 @vitejs/plugin-vue@6.1.2 vite@8.4.6
WEB_GUIDES_PYPI := django==5.2.20 psycopg==3.3.10 psycopg-binary==3.3.10 pyjwt==2.15.1
export FANFARE_TEST_WEB_GUIDES := $(TOOLS)/web-guides-$(firstword $(shell echo $(WEB_GUIDES_NPM) $(WEB_GUIDES_PYPI) | cksum))

$(FANFARE_TEST_WEB_GUIDES)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(WEB_GUIDES_NPM)
	deploy/dev/venv.sh '$(@D)' $(WEB_GUIDES_PYPI)

# The release that test-upgrade, test-deploy and apidiff start from: 0.8.0.
PREVIOUS_RELEASE := b518a4f2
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
NATS_SERVER := $(TOOLS)/nats-server-v2.15.3/nats-server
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
NODE_POSTGRES := $(TOOLS)/node-postgres-8.23.1/node_modules
PSYCOPG := $(TOOLS)/psycopg-3.3.10/installed
WITH_JDBC := $(TOOLS)/jdbc/run
PGBOUNCER_OLD := $(TOOLS)/pgbouncer-bookworm/pgbouncer
PGBOUNCER_NEW := $(TOOLS)/pgbouncer-trixie/pgbouncer
COMPAT_TOOLS := $(NODE_POSTGRES) $(PSYCOPG) $(WITH_JDBC) $(PGBOUNCER_OLD) $(PGBOUNCER_NEW)
WITH_COMPAT_TOOLS := NODE_PATH='$(NODE_POSTGRES)' PATH='$(dir $(PSYCOPG))bin':"$$PATH" \
	FANFARE_TEST_PGBOUNCER_OLD='$(PGBOUNCER_OLD)' FANFARE_TEST_PGBOUNCER_NEW='$(PGBOUNCER_NEW)' $(WITH_JDBC)

$(TOOLS)/node-postgres-%/node_modules:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' pg@$*

$(TOOLS)/psycopg-%/installed:
	deploy/dev/venv.sh '$(@D)' 'psycopg[binary]==$*'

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

MAVEN := $(call prebuilt,maven,mvn)

export FANFARE_TEST_GRPCURL ?= $(call prebuilt,grpcurl,grpcurl)
COMPAT_TOOLS += $(filter $(TOOLS)/%,$(FANFARE_TEST_GRPCURL) $(FANFARE_TEST_HEALTH_PROBE))

# The packages with which clientlib/typescript/e2e runs docs/guides/ai-sdk.md. The directory name is
# a checksum of the versions.
AI_SDK_NPM := ai@7.1.5 zod@4.6.7 resumable-stream@2.2.13 vite@8.4.6
export FANFARE_TEST_AI_SDK := $(TOOLS)/ai-sdk-$(firstword $(shell echo $(AI_SDK_NPM) | cksum))
E2E_TOOLS += $(FANFARE_TEST_AI_SDK)/installed

$(FANFARE_TEST_AI_SDK)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(AI_SDK_NPM)
	touch '$@'

# The packages for docs/guides/stubs.md and examples/stubs. The directory name is a checksum
# of the versions.
STUBS_PYPI := grpcio-tools==1.86.1 grpcio-status==1.86.1 aiohttp==3.14.5
STUBS := $(TOOLS)/stubs-$(firstword $(shell echo $(STUBS_PYPI) | cksum))
export FANFARE_TEST_GRPCIO_TOOLS := $(STUBS)/bin/python
E2E_TOOLS += $(STUBS)/installed

$(STUBS)/installed:
	deploy/dev/venv.sh '$(@D)' $(STUBS_PYPI)

# The OpenTelemetry SDKs for the examples in docs/operations/tracing.md.
export FANFARE_TEST_OTEL_PYTHON := $(TOOLS)/otel-python-0.67b1/packages
export FANFARE_TEST_OTEL_NODE := $(TOOLS)/otel-node-2.12.2/node_modules
COMPAT_TOOLS += $(FANFARE_TEST_OTEL_PYTHON) $(FANFARE_TEST_OTEL_NODE)

# The version of the gRPC instrumentation determines the version of the SDK.
$(TOOLS)/otel-python-%/packages:
	clientlib/python/python.sh -m pip install --quiet --disable-pip-version-check --target '$@' opentelemetry-sdk opentelemetry-instrumentation-grpc==$*

$(TOOLS)/otel-node-%/node_modules:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' @opentelemetry/sdk-trace-node@$*

# The clients in docs/guides/sse-clients.md. The directory name is a checksum of the versions.
SSE_NPM := eventsource@4.1.1 event-source-polyfill@1.0.31 @microsoft/fetch-event-source@2.0.1 @hotwired/turbo@8.0.23 \
	htmx.org@4.0.1 htmx2@npm:htmx.org@2.0.11 htmx-ext-sse@2.2.4 esbuild@0.28.2
SSE_PYPI := httpx==0.29.0 httpx-sse==0.4.3
export FANFARE_TEST_SSE_CLIENTS := $(TOOLS)/sse-clients-$(firstword $(shell echo $(SSE_NPM) $(SSE_PYPI) | cksum))

$(FANFARE_TEST_SSE_CLIENTS)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(SSE_NPM)
	deploy/dev/venv.sh '$(@D)' $(SSE_PYPI)

# The migration tools in docs/guides/existing-application.md. The directory name is a checksum of the versions.
MIGRATION_NPM := knex@3.3.0 sequelize@6.37.8 node-pg-migrate@9.0.0 typeorm@1.1.4 pg@8.23.1
MIGRATION_PYPI := alembic==1.20.1 django==5.2.20 psycopg==3.3.10 psycopg-binary==3.3.10
export FANFARE_TEST_MIGRATION_TOOLS := $(TOOLS)/migration-tools-$(firstword $(shell echo $(MIGRATION_NPM) $(MIGRATION_PYPI) | cksum))
COMPAT_TOOLS += $(FANFARE_TEST_MIGRATION_TOOLS)/installed

$(FANFARE_TEST_MIGRATION_TOOLS)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(MIGRATION_NPM)
	deploy/dev/venv.sh '$(@D)' --no-compile $(MIGRATION_PYPI)

# The libraries in docs/guides/existing-application.md and authentication.md. The directory name is a
# checksum of the versions.
APPLICATION_NPM := express@5.3.0 express-session@1.19.0 jose@6.3.1 pg@8.23.1 @hotwired/turbo@8.0.23
APPLICATION_PYPI := pyjwt==2.15.1
export FANFARE_TEST_APPLICATION := $(TOOLS)/application-$(firstword $(shell echo $(APPLICATION_NPM) $(APPLICATION_PYPI) | cksum))

$(FANFARE_TEST_APPLICATION)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(APPLICATION_NPM)
	deploy/dev/venv.sh '$(@D)' --no-compile $(APPLICATION_PYPI)

# Ruby with Rails 6.1, from Debian 12. It starts in the same way as PgBouncer above.
export FANFARE_TEST_RAILS := $(TOOLS)/rails-bookworm/ruby

$(TOOLS)/rails-%/ruby:
	DEBIAN_SUITE=$* deploy/dev/debian.sh '$(@D)' ruby ruby-railties ruby-activerecord ruby-pg ruby-minitest rake tzdata
	printf '#!/bin/sh\nexport RUBYLIB="%s" GEM_PATH="%s"\nexec "$(@D)/run" "%s" "$(@D)/usr/bin/ruby" "$$@"\n' \
		"$$(printf '%s:' '$(@D)'/usr/lib/{,*-linux-gnu/}ruby/{vendor_ruby,vendor_ruby/3.*,3.*})" \
		"$$(printf '%s:' '$(@D)'/usr/{{share,lib/*-linux-gnu}/rubygems-integration,lib/ruby/gems}/*)" \
		"$$(find '$(@D)' -type f -name 'ld-linux*')" >'$@'
	chmod +x '$@'

# The frameworks in docs/guides/testing.md and own-backend.md, and gevent. The directory name is a
# checksum of the versions.
FRAMEWORKS_NPM := vitest@4.1.12 @hono/node-server@2.2.0 eventsource@4.1.1 jose@6.3.1 esbuild@0.28.2
FRAMEWORKS_PYPI := pytest==9.2.0 psycopg==3.3.10 psycopg-binary==3.3.10 gevent==26.9.0 grpcio==1.86.1 protobuf==7.37.1 \
	aiohttp==3.14.5 pyjwt==2.15.1
export FANFARE_TEST_FRAMEWORKS := $(TOOLS)/frameworks-$(firstword $(shell echo $(FRAMEWORKS_NPM) $(FRAMEWORKS_PYPI) | cksum))
COMPAT_TOOLS += $(FANFARE_TEST_FRAMEWORKS)/installed

$(FANFARE_TEST_FRAMEWORKS)/installed:
	npm install --silent --no-audit --no-fund --prefix '$(@D)' $(FRAMEWORKS_NPM)
	deploy/dev/venv.sh '$(@D)' --no-compile $(FRAMEWORKS_PYPI)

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
