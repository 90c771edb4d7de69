# Build from the repository root: docker build -f deploy/Dockerfile -t fanfare .
FROM --platform=$BUILDPLATFORM golang:1.27 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
RUN mkdir -p /out/lib/fanfare && cat /usr/share/ca-certificates/mozilla/*.crt >/out/ca-certificates.crt
COPY . .
ARG TARGETARCH
ARG VERSION
RUN CGO_ENABLED=0 GOARCH=$TARGETARCH go build -trimpath -ldflags "-s -w -X main.version=$VERSION" -o /out/fanfare ./cmd/fanfare && deploy/dev/licenses.sh >/out/THIRD_PARTY_LICENSES

# deploy/dev/release.sh builds this stage alone, and supplies the files in /out itself. The image
# has no /tmp, because the server writes only to its data directory.
FROM scratch
LABEL org.opencontainers.image.source=https://github.com/fanfare-io/fanfare org.opencontainers.image.licenses=Apache-2.0
COPY --from=build /out/fanfare /usr/local/bin/fanfare
# For TLS connections to PostgreSQL, identity providers and trace collectors.
COPY --from=build /out/ca-certificates.crt /etc/ssl/certs/
COPY --from=build --chown=65532:65532 /out/lib/ /var/lib/
COPY --from=build /out/THIRD_PARTY_LICENSES /usr/share/doc/fanfare/
COPY LICENSE /usr/share/doc/fanfare/
# Create /run. The server refuses a FANFARE_JWT_SECRET that starts with an existing directory, so
# no path in /run/secrets can become the signing key, even if nothing is mounted there.
WORKDIR /run
WORKDIR /
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 65532:65532
ENV PATH=/usr/local/bin
# The default SQLite store is in /var/lib/fanfare. The server listens on all interfaces, so
# authentication must be configured when the container is run.
ENV XDG_DATA_HOME=/var/lib FANFARE_GRPC=0.0.0.0:7420 FANFARE_HTTP=0.0.0.0:7480
EXPOSE 7420 7480
ENTRYPOINT ["fanfare"]
CMD ["serve"]
