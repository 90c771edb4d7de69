# deploy/dev/release.sh builds the archives with this file, and writes the checksums.
version: 2
project_name: fanfare
dist: bin/dist

builds:
  - main: ./cmd/fanfare
    env: [CGO_ENABLED=0]
    targets: [linux_amd64, linux_arm64, darwin_amd64, darwin_arm64, windows_amd64, windows_arm64]
    flags: [-trimpath]
    ldflags: ["-s -w -X main.version=v{{ .Version }}"]
    mod_timestamp: "{{ .CommitTimestamp }}"

archives:
  - formats: [tar.gz]
    format_overrides:
      - goos: windows
        formats: [zip]
    files:
      - LICENSE
      - { src: bin/THIRD_PARTY_LICENSES, strip_parent: true }
      - README.md
      - CHANGELOG.md
      - deploy/systemd/fanfare-hub.service
      - proto/fanfare/v1/*.proto
      - proto/service_config.json

checksum:
  disable: true

changelog:
  disable: true

release:
  disable: true
