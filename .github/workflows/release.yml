# Builds and checks the artifacts of a tag, and attaches them to a draft release. A maintainer
# publishes them; see docs/releasing.md.
name: Release

on:
  push:
    tags: ['v*']
  # A run on a branch is a rehearsal, and creates no release.
  workflow_dispatch:

permissions: {}

jobs:
  build:
    # This image includes PostgreSQL, Node.js, Python, Helm, buildah and conda.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          # The toolchain in go.mod may lack the latest security fixes.
          go-version: '1.27'
          check-latest: true
          # Other workflows can write to the cache.
          cache: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: clientlib/typescript/package.json
          package-manager-cache: false
      - if: github.ref_type == 'tag'
        run: deploy/dev/version.sh "$GITHUB_REF_NAME"
      - run: make vulncheck
      # Without root, buildah needs unprivileged user namespaces.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make release-check
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: bin/release
          if-no-files-found: error

  # Only this job can write to the repository, and it runs none of the project's code or
  # dependencies.
  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
