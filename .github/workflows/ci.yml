name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # The runners use Ubuntu, and some test tools come from Debian.
  DEBIAN_MIRROR: http://deb.debian.org/debian

jobs:
  make:
    name: make ${{ matrix.target }}
    # This image includes PostgreSQL, Chrome, nginx, Node.js, Python, Java and Maven.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test-unit, test TESTFLAGS=-race, test-e2e, test-java]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      # test-e2e verifies HAProxy packages from Debian.
      - if: matrix.target == 'test-e2e'
        run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - run: make ${{ matrix.target }}

  macos:
    name: make test-unit on macOS
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - run: make test-unit
