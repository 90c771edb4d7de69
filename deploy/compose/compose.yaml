# PostgreSQL, three replicas and a proxy. Set POSTGRES_PASSWORD and JWT_SECRET in .env,
# as docs/operations/installation.md describes.
name: fanfare

services:
  postgres:
    image: postgres:18
    # Sized for 4,000 frames a second; see docs/benchmarks/README.md. PostgreSQL uses this
    # memory and disk space only as the load requires.
    command: [postgres, -c, shared_buffers=1GB, -c, max_wal_size=4GB]
    restart: unless-stopped
    environment:
      POSTGRES_USER: fanfare
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env}
    volumes: ["postgres:/var/lib/postgresql"]
    healthcheck:
      # Check over TCP. During initialization, the image runs a temporary server on the
      # Unix socket, so a check on that socket would succeed too early.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, fanfare]
      interval: 2s
      retries: 30

  fanfare:
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    restart: unless-stopped
    deploy:
      replicas: 3
    depends_on:
      postgres: { condition: service_healthy }
    environment:
      FANFARE_STORE: postgres://fanfare@postgres/fanfare
      PGPASSWORD: ${POSTGRES_PASSWORD}
      FANFARE_REPLICAS: 3
      FANFARE_JWT_SECRET_FILE: /run/secrets/jwt
    secrets: [jwt]
    cap_drop: [ALL]
    healthcheck:
      test: [CMD, fanfare, health]
      interval: 5s
      start_period: 30s
    # Graceful shutdown takes up to 25 seconds, but Docker waits only 10 seconds by default.
    stop_grace_period: 30s

  proxy:
    image: haproxy:3.2
    restart: unless-stopped
    depends_on:
      fanfare: { condition: service_healthy }
    volumes: ["../haproxy/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    cap_drop: [ALL]
    healthcheck:
      # Passes if a request reaches a replica. The image has neither curl nor wget.
      test:
        - CMD
        - bash
        - -c
        - >-
          exec 3<>/dev/tcp/127.0.0.1/7480 &&
          printf 'GET /livez HTTP/1.0\r\n\r\n' >&3 &&
          read -r _ status _ <&3 && [ "$$status" = 200 ]
      interval: 5s
      timeout: 5s
      start_period: 10s
    # Bind to loopback only, because clients send tokens to these ports without TLS.
    ports: ["127.0.0.1:7420:7420", "127.0.0.1:7480:7480"]

secrets:
  jwt:
    environment: JWT_SECRET

volumes:
  postgres:
