# Patroni configuration for docs/operations/high-availability.md. "make test-cluster" runs it.
#
# Set these environment variables on each node:
#   PATRONI_NAME=db1
#   PATRONI_RESTAPI_CONNECT_ADDRESS=db1:8008
#   PATRONI_POSTGRESQL_CONNECT_ADDRESS=db1:5432
#   PATRONI_POSTGRESQL_DATA_DIR, PATRONI_POSTGRESQL_BIN_DIR
#   PATRONI_ETCD3_HOSTS=etcd1:2379,etcd2:2379,etcd3:2379
#   PATRONI_SUPERUSER_USERNAME, PATRONI_SUPERUSER_PASSWORD
#   PATRONI_REPLICATION_USERNAME, PATRONI_REPLICATION_PASSWORD
#   PATRONI_RESTAPI_USERNAME, PATRONI_RESTAPI_PASSWORD
scope: app

restapi:
  listen: 0.0.0.0:8008

postgresql:
  listen: 0.0.0.0:5432
  parameters:
    unix_socket_directories: ''
  basebackup:
    checkpoint: fast
  pg_hba:
    - host all all samenet scram-sha-256
    - host replication all samenet scram-sha-256

bootstrap:
  initdb:
    - encoding: UTF8
    - data-checksums
  dcs:
    # A standby is promoted about ttl seconds after the primary fails. 20 is Patroni's minimum.
    ttl: 20
    loop_wait: 1
    retry_timeout: 5
    # Acknowledge a commit only once a standby has it, even if no standby is available.
    synchronous_mode: true
    synchronous_mode_strict: true
    # With synchronous_mode off, a failover can lose about this many bytes of WAL.
    maximum_lag_on_failover: 16777216
    postgresql:
      use_pg_rewind: true
      parameters:
        max_connections: 200
        # After a promotion, commits wait until the other standby has reconnected.
        wal_retrieve_retry_interval: 250ms
