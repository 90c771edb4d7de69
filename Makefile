SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules --no-print-directory

BIN := bin
# VERSION, if set, replaces the version that the binary reports.
VERSION ?=
# The server and the tests compile with the same settings, so that they share the build cache.
# Only the race detector needs cgo.
export GOFLAGS := $(filter-out -trimpath,$(shell go env GOFLAGS)) -trimpath
export CGO_ENABLED := $(if $(filter -race,$(TESTFLAGS)),1,0)
BUILD := CGO_ENABLED=0 go build -ldflags '-s -w -X main.version=$(VERSION)'
CONSOLE := service/internal/gateway/console/web

.PHONY: help
help: # List the main targets, whose comments start with two number signs
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-14s %s\n", $$1, $$2 }' Makefile
	@echo 'See CONTRIBUTING.md and the Makefile for more targets.'

include deploy/dev/tools.mk

.PHONY: build run chat orders couriers approvals llm-stream sse-adapter clean

build: ## Build the static binary bin/fanfare
	$(BUILD) -o '$(BIN)/fanfare' ./cmd/fanfare

run: build ## Run a server with the SQLite store; pass server flags in FLAGS
	@FANFARE_DRAIN_DELAY=0 '$(BIN)/fanfare' serve $(FLAGS)

chat: build $(filter $(TOOLS)/%,$(FANFARE_TEST_NGINX)) ## Run examples/chat on three replicas behind nginx; pass flags in CHAT
	$(BUILD) -o '$(BIN)/chat' ./examples/chat
	@deploy/dev/postgres.sh run '$(BIN)/chat' demo --fanfare '$(BIN)/fanfare' $(CHAT)

orders: build ## Run examples/orders, a dashboard that shows live changes to a database table; pass flags in FLAGS
	$(BUILD) -o '$(BIN)/orders' ./examples/orders
	@deploy/dev/postgres.sh run '$(BIN)/orders' --fanfare '$(BIN)/fanfare' $(FLAGS)

couriers: build ## Run examples/couriers, a live map of 200 couriers; pass flags in FLAGS
	$(BUILD) -o '$(BIN)/couriers' ./examples/couriers
	@deploy/dev/postgres.sh run '$(BIN)/couriers' --fanfare '$(BIN)/fanfare' $(FLAGS)

approvals: build ## Run examples/approvals on three replicas
	$(BUILD) -o '$(BIN)/approvals' ./examples/approvals
	@deploy/dev/postgres.sh run '$(BIN)/approvals' --fanfare '$(BIN)/fanfare'

llm-stream: build ## Run examples/llm-stream, which streams generated text from Python to a page
	@examples/llm-stream/run.sh '$(BIN)/fanfare'

sse-adapter: build $(TOOLS)/e2e/pip-installed ## Run examples/stubs, an SSE adapter and a publisher that use only generated stubs
	@examples/stubs/run.sh '$(BIN)/fanfare' '$(TOOLS)/e2e/bin/python'

clean: ## Remove binaries and downloaded tools
	rm -rf bin .tools examples/java/target

# SQLite is C translated to Go. It keeps its data outside the Go heap, where the race detector
# checks nothing, so instrumenting it only makes the tests several times slower.
UNINSTRUMENTED := modernc.org/sqlite/lib modernc.org/libc/... modernc.org/memory
RACE_FLAGS := $(if $(filter -race,$(TESTFLAGS)),$(foreach p,$(UNINSTRUMENTED),-gcflags=$(p)=-race=false))
# Most tests wait on I/O, so use more parallelism than the number of CPU cores.
TEST_ARGS := -parallel 8 $(RACE_FLAGS) $(TESTFLAGS)
GO_TEST := go test $(TEST_ARGS)
# gotestsum prints each package as it finishes, and then the failures and the counts.
TEST_WITH_PROGRESS := $(GOTESTSUM) --format $(if $(filter -v,$(TESTFLAGS)),standard-verbose,pkgname) --format-hide-empty-pkg --hide-summary skipped -- $(TEST_ARGS)
WITH_POSTGRES := deploy/dev/postgres.sh env
E2E_PACKAGES = $(sort $(dir $(shell grep -rlE --include='*_test.go' --exclude-dir=.tools --exclude-dir=node_modules '^//go:build e2e( && unix)?$$' .)))
TIME ?= 10m

.PHONY: test-unit test test-e2e test-clients test-compat test-long test-deploy test-containers chaos chaos-tasks bench bench-peers bench-tasks bench-go

test-unit: $(GOTESTSUM) ## Run the unit tests (needs only Go)
	$(TEST_WITH_PROGRESS) -short ./...

test: $(GOTESTSUM) ## Run the unit and PostgreSQL integration tests; pass go test flags in TESTFLAGS
	$(WITH_POSTGRES) $(TEST_WITH_PROGRESS) ./...

.PHONY: test-seeded test-benchmarks
test-seeded: # Run the seeded tests of the hub, Session, the SSE handler and live maps; FANFARE_LONG=1 adds seeds
	$(GO_TEST) -timeout 60m -run '^Test(Session_)?Pressure$$' ./service/internal/hub ./service ./clientlib/sse ./backlog/livemap

test-benchmarks: # Check that the microbenchmarks work, by running each once
	$(GO_TEST) -run '^$$' -bench . -benchtime 1x ./service/internal/hub ./service ./service/auth ./listener ./clientlib/sse

test-e2e: $(E2E_TOOLS) test-clients ## Run the browser, proxy, client and short chaos tests
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e -timeout 20m $(E2E_PACKAGES)

# The suites mostly wait, so two run at a time.
test-clients: build # Run the Python, TypeScript and fanfare.js tests
	FANFARE_BIN='$(abspath $(BIN))/fanfare' $(MAKE) --jobs 2 test-typescript test-python test-browser-client

.PHONY: test-python test-typescript test-browser-client
test-python test-typescript:
	clientlib/$(@:test-%=%)/test.sh

test-browser-client:
	@clientlib/browser/setup.sh
	cd clientlib/browser && node --test --test-reporter="$${FANFARE_TEST_REPORTER:-dot}" test/*.test.js

.PHONY: test-java
test-java: build $(MAVEN) # Build examples/java, and run two instances while killing them, Fanfare and PostgreSQL
	'$(BIN)/fanfare' migrate --print > examples/java/src/main/resources/db/migration/V1__fanfare.sql
	'$(MAVEN)' --batch-mode --quiet --file examples/java package
	$(WITH_POSTGRES) $(GO_TEST) -tags compat -count 1 ./examples/java

.PHONY: test-stubs
test-stubs: $(TOOLS)/e2e/pip-installed $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM) $(FANFARE_TEST_NGINX)) # Test the programs in examples/stubs, including the slow cases
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e,compat -count 1 ./examples/stubs

.PHONY: test-metrics
test-metrics: $(WITH_PROMETHEUS) # Test the metrics, alert rules and dashboard with Prometheus
	$(WITH_PROMETHEUS) $(WITH_POSTGRES) $(GO_TEST) -tags compat -count 1 ./deploy/monitoring

.PHONY: test-existing-application
test-existing-application: $(COMPAT_PACKAGES) $(FANFARE_TEST_RAILS) $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM)) # Follow docs/guides/existing-application.md (needs openssl)
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e,compat -count 1 -run '^TestExistingApplication' ./clientlib/browser/e2e

.PHONY: test-sse-clients
test-sse-clients: $(COMPAT_PACKAGES) $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM)) # Test third-party SSE clients over interrupted connections
	$(GO_TEST) -tags e2e,compat -count 1 -run '^TestThirdPartyClients' ./clientlib/browser

.PHONY: test-browsers
test-browsers: $(filter $(TOOLS)/%,$(FANFARE_TEST_FIREFOX)) $(FANFARE_TEST_WEBKIT)/run # Test fanfare.js and the console in Firefox and WebKit
	$(GO_TEST) -tags e2e,compat -count 1 -v -run '^TestSelfTest_' ./clientlib/browser
	$(GO_TEST) -tags e2e,compat -count 1 -v -run '^TestMainPath_(Firefox|WebKit)$$' ./service/internal/gateway/console

.PHONY: test-react
test-react: $(FANFARE_TEST_REACT)/npm-installed $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM)) # Run the page of the React guide; set REACT_VERSION to 18 or 19
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e -count 1 ./clientlib/browser/e2e

.PHONY: test-web-guides
test-web-guides: $(COMPAT_PACKAGES) $(filter $(TOOLS)/%,$(FANFARE_TEST_CHROMIUM)) # Run the applications of the Django and Vue guides
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e,compat -count 1 -run '^Test(Django|Vue)' ./clientlib/browser/e2e

.PHONY: test-python-versions
test-python-versions: # Test the Python client with the newest grpcio and protobuf; test-python uses the oldest supported
	rm -rf '$(TOOLS)/python-newest'
	deploy/dev/venv.sh '$(TOOLS)/python-newest' grpcio protobuf
	FANFARE_TEST_PYTHON='$(TOOLS)/python-newest/bin/python' clientlib/python/test.sh

# An application that embeds Fanfare chooses its own version of grpc-go. The tests use a copy of go.mod.
.PHONY: test-newest-grpc
test-newest-grpc: # Run the tests of grpcsend's assumptions, and the short tests of the service and the Go client, with the newest grpc-go
	mkdir -p '$(TOOLS)/newest-grpc'
	cp go.mod go.sum '$(TOOLS)/newest-grpc'
	go get -modfile '$(TOOLS)/newest-grpc/go.mod' google.golang.org/grpc@latest
	go list -modfile '$(TOOLS)/newest-grpc/go.mod' -m google.golang.org/grpc
	$(GO_TEST) -modfile '$(TOOLS)/newest-grpc/go.mod' -mod mod -short ./service/... ./clientlib/...
	$(WITH_POSTGRES) $(GO_TEST) -modfile '$(TOOLS)/newest-grpc/go.mod' -mod mod ./service/internal/grpcsend ./service/embedded ./service/failover

.PHONY: test-upgrade
test-upgrade: $(FANFARE_TEST_PREVIOUS_SOURCE)/bin/fanfare # Upgrade from the previous release under load, and run 40 trial migrations beside an application
	$(WITH_POSTGRES) $(GO_TEST) -tags compat -count 1 -v -run 'Upgrade$$' ./service/compat
	FANFARE_LONG=1 $(WITH_POSTGRES) $(GO_TEST) -count 1 -v -run '^TestMigrate_UnderTraffic' ./backlog/pgbacklog

test-compat: $(COMPAT_TOOLS) test-metrics test-existing-application test-sse-clients test-web-guides test-java test-stubs test-python-versions # Test Prometheus, SSE clients, React 18, Django, Vue, Java, Python, Jest, SQL drivers, migration tools, MikroORM and PgBouncer
	$(MAKE) test-react REACT_VERSION=18
	clientlib/typescript/setup.sh
	$(WITH_COMPAT_TOOLS) $(WITH_POSTGRES) $(GO_TEST) -tags compat -count 1 -timeout 30m -skip 'Upgrade$$' ./service/compat
	$(GO_TEST) -tags e2e,compat -count 1 -timeout 10m -run '^TestDNSName$$' ./clientlib/conformance

POSTGRES_VERSIONS := 15 16 17 18
SUITES := test-long test-loaded test-benchmarks test-balancing test-upgrade test-compat test-newest-grpc test-browsers test-cluster chaos chaos-tasks fuzz test-deploy test-containers

.PHONY: nightly
nightly: ## Run the long SUITES on each of POSTGRES_VERSIONS, and print a summary (takes hours)
	@deploy/dev/nightly.sh '$(POSTGRES_VERSIONS)' '$(SUITES)'

test-long: $(E2E_TOOLS) # Run all Go tests with full-size load and chaos (up to an hour)
	FANFARE_LONG=1 $(WITH_POSTGRES) go test $(TESTFLAGS) -tags e2e -timeout 120m ./...

ROUNDS ?= 5

.PHONY: test-loaded
test-loaded: # Run make test ROUNDS times with random seeds, beside a process that keeps a core busy
	yes >/dev/null & trap "kill $$!" EXIT; \
		for round in $$(seq $(ROUNDS)); do FANFARE_TEST_SEED=random $(MAKE) test TESTFLAGS="-count=1 $(TESTFLAGS)"; done

# The subst call joins the directories of the tools with colons, for use in PATH.
test-deploy: $(DEPLOY_TOOLS) $(FANFARE_TEST_PREVIOUS_CHART) # Check the deployment files, and the chart on a Kubernetes API server (needs systemd-analyze)
	PATH="$$PATH":'$(subst $() ,:,$(dir $(DEPLOY_TOOLS)))' $(WITH_POSTGRES) $(GO_TEST) -tags deploy -count 1 ./deploy/dev

test-containers: # Build the image, and run it alone and with Compose (needs Docker or Podman)
	$(GO_TEST) -tags deploy,containers -count 1 -v -timeout 30m -run '^TestContainers' ./deploy/dev

.PHONY: test-balancing
test-balancing: $(filter $(TOOLS)/%,$(FANFARE_TEST_HAPROXY) $(FANFARE_TEST_CHROMIUM)) # Test clients and HAProxy with a sick replica, outages, overload and an added replica, and log the times
	$(WITH_POSTGRES) $(GO_TEST) -tags e2e,compat -count 1 ./deploy/haproxy
	FANFARE_LONG=1 $(WITH_POSTGRES) $(GO_TEST) -tags e2e,compat -count 1 -v -timeout 60m -run '^(TestSickReplica|TestTaskOutage|TestBalancing_)' ./clientlib/conformance

.PHONY: test-cluster
test-cluster: $(CLUSTER)/run ## Fail over a Patroni cluster in network namespaces and check the guarantees; set SEED to reproduce a run
	FANFARE_CHAOS_SEED='$(SEED)' $(WITH_CLUSTER) $(WITH_POSTGRES) go test -tags e2e,cluster -count 1 -v -run '^TestCluster$$' \
		-timeout 20m -exec '$(CURDIR)/deploy/dev/unshare.sh' $(TESTFLAGS) ./cmd/fanfare/e2e

chaos: ## Inject faults for TIME (default 10m) and check the delivery guarantees; set SEED to reproduce a run
	FANFARE_CHAOS_TIME='$(TIME)' FANFARE_CHAOS_SEED='$(SEED)' $(WITH_POSTGRES) \
		$(GO_TEST) -tags e2e -count 1 -v -run '^TestStreamChaos$$' -timeout 0 ./cmd/fanfare/e2e

FUZZ_TIME ?= 1m

.PHONY: fuzz
fuzz: ## Run every fuzz target for FUZZ_TIME (default 1m)
	@$(WITH_POSTGRES) deploy/dev/fuzz.sh '$(FUZZ_TIME)'

chaos-tasks: # Run 100,000 tasks while killing workers, replicas and PostgreSQL
	FANFARE_LONG=1 $(WITH_POSTGRES) $(GO_TEST) -tags e2e -count 1 -v -run '^TestTaskChaos$$' -timeout 30m ./cmd/fanfare/e2e

bench: build ## Run the system benchmarks described in docs/benchmarks
	$(WITH_POSTGRES) docs/benchmarks/run.sh

bench-peers: build $(CENTRIFUGO) $(NATS_SERVER) $(NCHAN)/installed $(PGBOUNCER_OLD) ## Compare Fanfare with Centrifugo, NATS JetStream and Nchan; pass flags in TESTFLAGS
	$(WITH_POSTGRES) go test -C cmd/benchpeers -bench . -benchtime 1x -timeout 0 -bin '$(abspath $(BIN))' \
		-centrifugo '$(CENTRIFUGO)' -nats '$(NATS_SERVER)' -nchan '$(NCHAN)' -pgbouncer '$(PGBOUNCER_OLD)' $(TESTFLAGS)

bench-tasks: # Compare the task queue with River (about five minutes, on an idle Linux machine)
	$(WITH_POSTGRES) go test -C cmd/benchtasks -v -bench . -benchtime 1x $(TESTFLAGS)

bench-go: # Run the Go benchmarks
	$(WITH_POSTGRES) go test -p 1 -run '^$$' -bench . -benchmem -timeout 60m ./...

.PHONY: release release-check vulncheck apidiff proto-baseline fixtures

release: $(RELEASE_TOOLS) # Build the artifacts of the current commit into bin/release; limit them with PLATFORMS=linux_amd64
	$(WITH_RELEASE_TOOLS) deploy/dev/release.sh

release-check: release $(TOOLS)/e2e/pip-installed # Also install each artifact and run the README's examples with it
	$(WITH_RELEASE_TOOLS) $(WITH_POSTGRES) $(GO_TEST) -tags deploy,release -count 1 -timeout 30m -run '^TestRelease' ./deploy/dev

vulncheck: $(GOVULNCHECK) # Check the Go code and toolchain against the Go vulnerability database
	$(GOVULNCHECK) ./...

apidiff: $(APIDIFF) $(FANFARE_TEST_PREVIOUS_SOURCE)/bin/fanfare # Check that the stable Go API is compatible with the previous release's
	deploy/dev/apidiff.sh '$(APIDIFF)' '$(FANFARE_TEST_PREVIOUS_SOURCE)'

proto-baseline: $(TOOLS)/generate/npm-installed # Record the protobuf API of a release, which lint-proto then protects
	$(BUF) build --exclude-source-info --output proto/baseline.binpb

# The oldest supported PostgreSQL writes the dump, so that every version can load it.
COMMIT ?= HEAD
fixtures: # Add to backlog/fixtures the databases that COMMIT (default HEAD) writes, unless their versions are there
	commit=$$(git rev-parse --short=8 '$(COMMIT)^{commit}') && binary='$(TOOLS)'/source-$$commit/bin/fanfare && $(MAKE) "$$binary" && \
		POSTGRES_VERSION=$(firstword $(POSTGRES_VERSIONS)) $(WITH_POSTGRES) go test ./backlog/fixtures -v $(TEST_ARGS) -record "$$binary" -commit "$$commit"

.PHONY: lint lint-go lint-docs lint-proto lint-python lint-js lint-browser lint-console lint-actions lint-version generate generate-copy browser console docs

lint: lint-go lint-docs lint-proto lint-python lint-js lint-browser lint-console lint-actions lint-version ## Run all linters

lint-go: $(GOLANGCI_LINT) # Run golangci-lint, and go vet on the benchmark modules
	$(GOLANGCI_LINT) run
	cd proto/openapi && $(GOLANGCI_LINT) run
	go vet -C cmd/benchpeers
	go vet -C cmd/benchtasks

lint-docs: # Check links, flags and error reasons in the documentation
	go test -tags lint ./docs

lint-proto: $(GENERATORS) # Lint the protobuf files, and check for breaking changes and that gen/ is up to date
	$(BUF) lint
	$(BUF) breaking --against proto/baseline.binpb
	$(BUF) format --diff --exit-code
	@$(MAKE) --silent generate-copy
	@diff -r -x __pycache__ bin/_generated/gen gen || { echo 'gen/ is out of date: run make generate'; exit 1; }

lint-python: $(TOOLS)/lint/pip-installed # Check the Python client and examples with ruff and mypy
	cd clientlib/python && export PATH='$(TOOLS)/lint/bin':"$$PATH" && \
		ruff check . ../../examples/{llm-stream,stubs} && ruff format --diff . ../../examples/{llm-stream,stubs} && python -m mypy

lint-js: $(TOOLS)/lint/npm-installed # Run ESLint on JavaScript and TypeScript, except the files in deploy/dev/eslint-ignore.txt
	NODE_PATH='$(TOOLS)/lint/node_modules' '$(TOOLS)/lint/node_modules/.bin/eslint' --config deploy/dev/eslint.config.cjs --max-warnings 0 .

lint-browser: # Type-check the browser client and check that fanfare.js is up to date
	@clientlib/browser/setup.sh
	cd clientlib/browser && npm run --silent check

lint-console: # Type-check the web console and check that its bundle is up to date
	@$(CONSOLE)/setup.sh
	cd $(CONSOLE) && npm run --silent check

lint-actions: $(ACTIONLINT) # Lint the GitHub Actions workflows
	$(ACTIONLINT)

lint-version: # Check that the changelog, the binary, the clients and the chart have the same version
	deploy/dev/version.sh

# The generators delete directories under OUT, so the command line must not set it.
generate: override OUT := $(CURDIR)
generate-copy: override OUT := $(CURDIR)/bin/_generated

generate: ## Regenerate gen/ from proto/
generate generate-copy: $(GENERATORS)
	$(BUF_GENERATE) --template proto/buf.gen.yaml --output '$(OUT)'
	rm -rf '$(OUT)/gen/python' && mkdir '$(OUT)/gen/python'
	'$(TOOLS)/generate/bin/python' -m grpc_tools.protoc -I proto --{python,pyi,grpc_python}_out='$(OUT)/gen/python' proto/fanfare/v1/*.proto
	$(BUF_GENERATE) --template proto/buf.gen.openapi.yaml --output '$(BIN)/openapi'
	go run -C proto/openapi . ../fanfare/v1/http.yaml document.yaml '$(abspath $(BIN))/openapi/fanfare.swagger.json' '$(OUT)/gen/openapi'

browser: # Format the browser client and rebuild fanfare.js
	@clientlib/browser/setup.sh
	cd clientlib/browser && npm run --silent format && node build.js

console: # Rebuild the web console's bundle
	@$(CONSOLE)/setup.sh
	cd $(CONSOLE) && node build.mjs

docs: ## Regenerate docs/reference/cli.md
	go test ./cmd/fanfare/internal/cli -run TestCLIReference -update
