# One pull request a month for each entry. The Go tools in deploy/dev/tools.mk are updated by hand.
version: 2
updates:
  - package-ecosystem: gomod
    directories: [/, /cmd/benchpeers, /cmd/benchtasks, /proto/openapi]
    schedule: {interval: monthly}
    groups:
      go: {patterns: ['*']}

  - package-ecosystem: npm
    directories: [/clientlib/browser, /clientlib/typescript, /service/internal/gateway/console/web]
    schedule: {interval: monthly}
    # Keep the clients' minimum versions, which applications must satisfy.
    versioning-strategy: increase-if-necessary
    ignore:
      - {dependency-name: '@bufbuild/protobuf', update-types: ['version-update:semver-major']}
      - {dependency-name: '@grpc/grpc-js', update-types: ['version-update:semver-major']}
      - {dependency-name: '@types/node', update-types: ['version-update:semver-major']}
    groups:
      npm: {patterns: ['*']}

  - package-ecosystem: npm
    directories: [/deploy/dev/packages/compat, /deploy/dev/packages/e2e, /deploy/dev/packages/generate]
    schedule: {interval: monthly}
    ignore:
      # The guides cover both htmx 2, under the alias htmx2, and htmx 4.
      - {dependency-name: 'htmx*', update-types: ['version-update:semver-major']}
      # The generated code must work with the TypeScript client's minimum version of @bufbuild/protobuf.
      - dependency-name: '@bufbuild/protoc-gen-es'
    groups:
      npm-tests: {patterns: ['*']}

  - package-ecosystem: npm
    directory: /deploy/dev/packages/react18
    schedule: {interval: monthly}
    ignore:
      - {dependency-name: 'react*', update-types: ['version-update:semver-major']}
      - {dependency-name: '@types/react*', update-types: ['version-update:semver-major']}
    groups:
      react18: {patterns: ['*']}

  # clientlib/python is not listed, because its pyproject.toml has only minimum versions.
  - package-ecosystem: uv
    directories: [/deploy/dev/packages/compat, /deploy/dev/packages/e2e, /deploy/dev/packages/lint, /deploy/dev/packages/python-client]
    schedule: {interval: monthly}
    groups:
      python-tests: {patterns: ['*']}

  - package-ecosystem: uv
    directory: /deploy/dev/packages/generate
    schedule: {interval: monthly}
    # These are the Python client's minimum versions.
    ignore:
      - dependency-name: 'grpcio*'
      - dependency-name: protobuf
    groups:
      python-generator: {patterns: ['*']}

  - package-ecosystem: docker
    directory: /deploy
    schedule: {interval: monthly}

  - package-ecosystem: maven
    directory: /examples/java
    schedule: {interval: monthly}
    groups:
      java: {patterns: ['*']}

  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    groups:
      actions: {patterns: ['*']}
