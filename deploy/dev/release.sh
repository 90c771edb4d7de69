#!/usr/bin/env bash
# Builds the release artifacts of the current commit into bin/release, and a file-based Go
# module proxy into bin/goproxy. It publishes nothing. "make release" runs it with the tools
# that it needs.
#
# PLATFORMS, such as "linux_amd64,darwin_arm64", replaces the targets in .goreleaser.yaml.
# The image covers the Linux platforms, so include at least one.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
out=$root/bin/release
module=github.com/fanfare-io/fanfare
tmp=$(mktemp -d)
# Without root, buildah's storage belongs to subordinate user IDs.
trap 'rm -rf "$tmp" 2>/dev/null || buildah unshare rm -rf "$tmp"' EXIT

# A temporary clone keeps untracked files out of the artifacts, and holds the tag that
# GoReleaser and the go command need.
git init --quiet "$tmp/src"
cd "$tmp/src"
git remote add origin "https://$module"
git fetch --quiet --no-tags --update-shallow "$root" HEAD
git checkout --quiet FETCH_HEAD
version=$(deploy/dev/version.sh)
git tag --no-sign "v$version"

# Delete the previous output only now that $root is known to be a checkout of Fanfare.
rm -rf "$out" "$root/bin/goproxy"
mkdir -p "$out"

echo 'Building the Go module'
# The go command creates the module zip from the clone, as a public proxy would from GitHub.
# Its download cache has the layout of a proxy.
GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="url.file://$tmp/src.insteadOf" GIT_CONFIG_VALUE_0="https://$module" \
	GOPRIVATE=$module GOMODCACHE=$tmp/modules go mod download -C "$tmp" -modcacherw "$module@v$version"
mv "$tmp/modules/cache/download" "$root/bin/goproxy"

echo 'Building the archives'
mkdir bin
deploy/dev/licenses.sh >bin/THIRD_PARTY_LICENSES
sed "${PLATFORMS:+s/targets: .*/targets: [$PLATFORMS]/}" .goreleaser.yaml | goreleaser release --config - --timeout 2h
find bin/dist -maxdepth 1 \( -name '*.tar.gz' -o -name '*.zip' \) -exec cp {} "$out" \;

echo 'Building the image'
# The directory "build" replaces the Dockerfile's build stage, so that the image has the same
# binaries as the archives.
mkdir -p "$tmp/build/out/lib/fanfare"
cp bin/THIRD_PARTY_LICENSES "$tmp/build/out"
cat /usr/share/ca-certificates/mozilla/*.crt >"$tmp/build/out/ca-certificates.crt"
sed -n '/^FROM scratch/,$p' deploy/Dockerfile >"$tmp/Dockerfile"
buildah=(buildah --root "$tmp/storage" --runroot "$tmp/run" --storage-driver vfs)
for archive in "$out"/*_linux_*.tar.gz; do
	arch=${archive##*_}
	tar -xzf "$archive" -C "$tmp/build/out" fanfare
	"${buildah[@]}" build --quiet --isolation chroot --signature-policy deploy/dev/image-policy.json \
		--platform "linux/${arch%.tar.gz}" --label "org.opencontainers.image.version=$version" \
		--build-context "build=$tmp/build" --file "$tmp/Dockerfile" --manifest fanfare .
done
"${buildah[@]}" manifest push --quiet --all --signature-policy deploy/dev/image-policy.json \
	fanfare "oci-archive:$out/fanfare_${version}_image.tar"

echo 'Building the chart'
cp LICENSE deploy/helm/fanfare
helm package deploy/helm/fanfare --destination "$out"

echo 'Building the clients'
deploy/dev/venv.sh "$tmp/venv" pip
"$tmp/venv/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" ./clientlib/python
(cd clientlib/typescript && npm ci --silent --no-audit --no-fund --ignore-scripts && npm pack --loglevel warn --pack-destination "$out")
(cd clientlib/browser && npm pack --loglevel warn --pack-destination "$out")

cd "$out"
sha256sum -- * >"$tmp/checksums.txt"
mv "$tmp/checksums.txt" .
