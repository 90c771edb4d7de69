# One pull request a month for each ecosystem. The versions in deploy/dev/tools.mk are updated by hand.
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
    groups:
      npm: {patterns: ['*']}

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
