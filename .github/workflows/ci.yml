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

jobs:
  make:
    name: make ${{ matrix.target }}
    # This image includes PostgreSQL, Chrome, nginx and conda.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - test-unit
          # The oldest and the newest supported version, because the store differs from 17 and 18 on.
          - test TESTFLAGS=-race POSTGRES_VERSION=15
          - test TESTFLAGS=-race POSTGRES_VERSION=18
          - test-e2e
          - test-java
    steps:
      - uses: actions/checkout@v5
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
