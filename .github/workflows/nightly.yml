# Runs the suites that are too long for CI. "make nightly" runs the same ones locally.
name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

env:
  # The runners use Ubuntu, and some test tools come from Debian.
  DEBIAN_MIRROR: http://deb.debian.org/debian

jobs:
  nightly:
    name: PostgreSQL ${{ matrix.postgres }}
    # This image includes Chrome, Firefox, nginx, Node.js, Python, Java, Maven, Helm, Docker and conda.
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        postgres: [15, 16, 17, 18]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # test-upgrade and test-deploy need the previous release
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: clientlib/typescript/package.json
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      # The tests verify HAProxy and PgBouncer packages from Debian.
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      # test-cluster and test-browsers need unprivileged user namespaces.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make nightly POSTGRES_VERSIONS=${{ matrix.postgres }}
      - if: ${{ !success() }}
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.postgres }}
          path: bin/nightly

  vulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The toolchain in go.mod may lack the latest security fixes.
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - run: make vulncheck
