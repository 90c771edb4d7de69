version: 2
project_name: fanfare
dist: bin/dist

builds:
  - main: ./cmd/fanfare
    env: [CGO_ENABLED=0]
    goos: [linux, darwin, windows]
    goarch: [amd64, arm64]
    flags: [-trimpath]
    ldflags: ["-s -w -X main.version=v{{ .Version }}"]
    mod_timestamp: "{{ .CommitTimestamp }}"

archives:
  - formats: [tar.gz]
    format_overrides:
      - goos: windows
        formats: [zip]
    files: [LICENSE, README.md, CHANGELOG.md, deploy/systemd/fanfare-hub.service]

checksum:
  name_template: checksums.txt

release:
  draft: true
  github:
    owner: fanfare-io
    name: fanfare
