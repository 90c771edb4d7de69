version: "2"

run:
  build-tags: [e2e, cluster, compat, containers, deploy, lint, release]

linters:
  default: standard
  enable:
    - errorlint
    - misspell
    - nolintlint
    - revive
    - testifylint
    - unconvert
  settings:
    misspell:
      locale: US
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: receiver-naming
    testifylint:
      disable-all: true
      enable: [go-require, nil-compare, useless-assert]
  exclusions:
    presets: [std-error-handling]
    paths: [node_modules]

formatters:
  enable: [goimports]
  settings:
    goimports:
      local-prefixes: [github.com/fanfare-io/fanfare]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
