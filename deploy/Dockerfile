# Build from the repository root: docker build -f deploy/Dockerfile -t fanfare .
FROM --platform=$BUILDPLATFORM golang:1.26 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG TARGETARCH
ARG VERSION
RUN CGO_ENABLED=0 GOARCH=$TARGETARCH go build -trimpath -ldflags "-s -w -X main.version=$VERSION" -o /out/fanfare ./cmd/fanfare && mkdir -p /out/lib/fanfare

# The base image has CA certificates and no shell.
FROM gcr.io/distroless/static-debian13:nonroot
COPY --from=build /out/fanfare /usr/local/bin/fanfare
COPY --from=build --chown=65532:65532 /out/lib/ /var/lib/
COPY LICENSE /usr/share/doc/fanfare/
# Kubernetes can verify runAsNonRoot only for a numeric user. 65532 is the base image's
# "nonroot" user.
USER 65532:65532
# The default SQLite store is in /var/lib/fanfare. The server listens on all interfaces, so
# authentication must be configured when the container is run.
ENV XDG_DATA_HOME=/var/lib FANFARE_GRPC=0.0.0.0:7420 FANFARE_HTTP=0.0.0.0:7480
EXPOSE 7420 7480
ENTRYPOINT ["fanfare"]
CMD ["serve"]
