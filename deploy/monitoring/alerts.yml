# Prometheus alert rules for Fanfare. The rules assume that each deployment has its own
# scrape job, and that the job name contains "fanfare".
groups:
  - name: fanfare
    rules:
      - alert: FanfareDown
        expr: up{job=~".*fanfare.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape a Fanfare process.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaredown

      - alert: FanfareNotReady
        expr: fanfare_ready == 0 unless fanfare_store_up == 0 unless fanfare_listener_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A Fanfare process is not ready.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarenotready

      - alert: FanfareCertificateExpiring
        expr: fanfare_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.usage }} TLS certificate expires within 7 days, or has expired.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarecertificateexpiring

      - alert: FanfareEdgeTokenExpiring
        expr: fanfare_edge_token_expiring == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An edge's token has not been renewed. It expires soon, or has expired.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareedgetokenexpiring

      - alert: FanfareStoreDown
        expr: fanfare_store_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database is unreachable or read-only.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarestoredown

      - alert: FanfareListenerDown
        expr: fanfare_listener_up == 0 unless fanfare_store_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database responds, but LISTEN is not active.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarelistenerdown

      - alert: FanfareListenerFlapping
        expr: increase(fanfare_listener_reconnects_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: The LISTEN connection keeps reconnecting.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarelistenerflapping

      - alert: FanfareLoopStalled
        expr: fanfare_loop_stalled_seconds >= 60 unless ignoring (loop) fanfare_store_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The background loop {{ $labels.loop }} has work but has not succeeded for over a minute.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareloopstalled

      - alert: FanfareNotificationQueueFilling
        expr: max by (job) (fanfare_notification_queue_usage_ratio) > 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The PostgreSQL notification queue is over 10% full.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarenotificationqueuefilling

      - alert: FanfareServerErrors
        expr: rate(fanfare_errors_total{reason=~"INTERNAL|STORE_UNAVAILABLE|STREAM_LOCKED|DISK_FULL|PUBLISH_QUEUE_FULL|NOTIFICATION_QUEUE_FULL"}[3m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Requests keep failing with {{ $labels.reason }}.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareservererrors

      - alert: FanfareInternalError
        expr: increase(fanfare_errors_total{reason="INTERNAL"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A request failed because of a bug in the last hour.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareinternalerror

      - alert: FanfarePublishSlow
        expr: histogram_quantile(0.99, rate(fanfare_publish_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 1% of publishes take more than 500 ms.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarepublishslow

      - alert: FanfarePoolSaturated
        expr: rate(fanfare_pool_wait_seconds_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Queries are waiting for connections in the {{ $labels.pool }} pool.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarepoolsaturated

      - alert: FanfareSubscriptionsNearLimit
        expr: fanfare_subscription_slots_used / fanfare_subscription_slots_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Over 80% of the subscription limit is in use.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaresubscriptionsnearlimit

      - alert: FanfareLimitReached
        expr: rate(fanfare_rejections_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients keep being rejected by the {{ $labels.limit }} limit.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarelimitreached

      - alert: FanfareSlowSubscribers
        expr: rate(fanfare_errors_total{reason="SLOW_SUBSCRIBER"}[5m]) > 0.1 or rate(fanfare_sse_evictions_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients keep being disconnected for reading too slowly.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareslowsubscribers

      - alert: FanfareGaps
        expr: rate(fanfare_gaps_total{reason!="EPHEMERAL_MAYBE_MISSED"}[5m]) > 0.1 or rate(fanfare_sse_gaps_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Subscribers keep missing frames.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaregaps

      - alert: FanfareTasksDelayed
        expr: max by (job) (fanfare_task_oldest_due_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A task has waited over 10 minutes for a worker.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaretasksdelayed

      - alert: FanfareTasksDead
        expr: time() - max by (job) (fanfare_task_last_dead_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: A task failed permanently in the last hour.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaretasksdead

      - alert: FanfareOutboxDelayed
        expr: max by (job) (fanfare_outbox_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Frames sent from SQL wait over a minute to be published.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareoutboxdelayed

      - alert: FanfareDeadLetters
        expr: max by (job) (fanfare_outbox_dead_letters) > 0
        labels: {severity: warning}
        annotations:
          summary: Frames sent from SQL could not be published.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfaredeadletters

      - alert: FanfareStreamedTableBroken
        expr: max by (job) (fanfare_streamed_table_problems) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Changes to a streamed table may fail or not reach subscribers.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfarestreamedtablebroken

      - alert: FanfareRetentionDelayed
        expr: max by (job) (fanfare_retention_lag_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Expired frames and streams wait over 5 minutes to be deleted.
          runbook_url: https://github.com/fanfare-io/fanfare/blob/main/docs/operations/runbook.md#fanfareretentiondelayed
