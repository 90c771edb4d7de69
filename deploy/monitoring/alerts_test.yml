# Run with "promtool test rules". Every alert must fire for the job fanfare-bad, and no
# alert may fire for the job fanfare-good. The notation A+BxN means a series that starts
# at A and increases by B in each of N intervals.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="fanfare-bad",instance="0"}', values: 0+0x30}
      - {series: 'up{job="fanfare-good",instance="0"}', values: 1+0x30}
      - {series: 'fanfare_ready{job="fanfare-bad",instance="1"}', values: 0+0x30}
      - {series: 'fanfare_ready{job="fanfare-good",instance="1"}', values: 1+0x30}
      # The certificates expire 6 days (bad) and 8 days (good) after the test starts.
      - {series: 'fanfare_tls_certificate_expiry_timestamp_seconds{job="fanfare-bad",instance="1"}', values: 518400+0x30}
      - {series: 'fanfare_tls_certificate_expiry_timestamp_seconds{job="fanfare-good",instance="1"}', values: 691200+0x30}
      - {series: 'fanfare_edge_token_expiring{job="fanfare-bad",instance="1"}', values: 1+0x30}
      - {series: 'fanfare_edge_token_expiring{job="fanfare-good",instance="1"}', values: 0+0x30}
      - {series: 'fanfare_store_up{job="fanfare-bad",instance="2"}', values: 0+0x30}
      - {series: 'fanfare_store_up{job="fanfare-good",instance="2"}', values: 1+0x30}
      - {series: 'fanfare_listener_up{job="fanfare-bad",instance="3"}', values: 0+0x30}
      - {series: 'fanfare_listener_up{job="fanfare-good",instance="3"}', values: 1+0x30}
      - {series: 'fanfare_listener_reconnects_total{job="fanfare-bad",instance="4"}', values: 0+1x30}
      - {series: 'fanfare_listener_reconnects_total{job="fanfare-good",instance="4"}', values: 9+0x30}
      # Instance 2 adds no second alert, because its store is down.
      - {series: 'fanfare_loop_stalled_seconds{job="fanfare-bad",instance="2",loop="janitor"}', values: 0+60x30}
      - {series: 'fanfare_loop_stalled_seconds{job="fanfare-bad",instance="4",loop="janitor"}', values: 0+60x30}
      - {series: 'fanfare_loop_stalled_seconds{job="fanfare-good",instance="4",loop="janitor"}', values: 30+0x30}
      - {series: 'fanfare_notification_queue_usage_ratio{job="fanfare-bad",instance="5"}', values: 0.2+0x30}
      - {series: 'fanfare_notification_queue_usage_ratio{job="fanfare-good",instance="5"}', values: 0.01+0x30}
      - {series: 'fanfare_errors_total{job="fanfare-bad",instance="6",reason="DISK_FULL"}', values: 0+1x30}
      - {series: 'fanfare_errors_total{job="fanfare-good",instance="6",reason="DISK_FULL"}', values: 9+0x30}
      - {series: 'fanfare_errors_total{job="fanfare-bad",instance="6",reason="INTERNAL"}', values: 0+0x10 1+0x19}
      - {series: 'fanfare_errors_total{job="fanfare-good",instance="6",reason="INTERNAL"}', values: 9+0x30}
      # Publishers cause this error whenever they disconnect during a commit.
      - {series: 'fanfare_errors_total{job="fanfare-good",instance="6",reason="OUTCOME_UNKNOWN"}', values: 0+1x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-bad",instance="7",le="0.5"}', values: 0+90x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-good",instance="7",le="0.5"}', values: 0+100x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-bad",instance="7",le="1"}', values: 0+100x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-good",instance="7",le="1"}', values: 0+100x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-bad",instance="7",le="+Inf"}', values: 0+100x30}
      - {series: 'fanfare_publish_duration_seconds_bucket{job="fanfare-good",instance="7",le="+Inf"}', values: 0+100x30}
      - {series: 'fanfare_pool_wait_seconds_total{job="fanfare-bad",instance="8"}', values: 0+120x30}
      - {series: 'fanfare_pool_wait_seconds_total{job="fanfare-good",instance="8"}', values: 0+1x30}
      - {series: 'fanfare_subscription_slots_used{job="fanfare-bad",instance="9"}', values: 90+0x30}
      - {series: 'fanfare_subscription_slots_used{job="fanfare-good",instance="9"}', values: 50+0x30}
      - {series: 'fanfare_subscription_slots_max{job="fanfare-bad",instance="9"}', values: 100+0x30}
      - {series: 'fanfare_subscription_slots_max{job="fanfare-good",instance="9"}', values: 100+0x30}
      - {series: 'fanfare_sse_evictions_total{job="fanfare-bad",instance="10"}', values: 0+60x30}
      - {series: 'fanfare_sse_evictions_total{job="fanfare-good",instance="10"}', values: 0+1x30}
      - {series: 'fanfare_gaps_total{job="fanfare-bad",instance="11",reason="TRIMMED"}', values: 0+60x30}
      - {series: 'fanfare_gaps_total{job="fanfare-good",instance="11",reason="TRIMMED"}', values: 0+1x30}
      - {series: 'fanfare_task_oldest_due_age_seconds{job="fanfare-bad",instance="12"}', values: 0+60x30}
      - {series: 'fanfare_task_oldest_due_age_seconds{job="fanfare-good",instance="12"}', values: 5+0x30}
      - {series: 'fanfare_task_last_dead_timestamp_seconds{job="fanfare-bad",instance="13"}', values: 1+0x30}
      - {series: 'fanfare_task_last_dead_timestamp_seconds{job="fanfare-good",instance="13"}', values: 0+0x30}
      - {series: 'fanfare_rejections_total{job="fanfare-bad",instance="14",limit="quota_calls"}', values: 0+60x30}
      - {series: 'fanfare_rejections_total{job="fanfare-good",instance="14",limit="quota_calls"}', values: 0+1x30}
      - {series: 'fanfare_outbox_lag_seconds{job="fanfare-bad",instance="15"}', values: 0+60x30}
      - {series: 'fanfare_outbox_lag_seconds{job="fanfare-good",instance="15"}', values: 5+0x30}
      - {series: 'fanfare_outbox_dead_letters{job="fanfare-bad",instance="15"}', values: 1+0x30}
      - {series: 'fanfare_outbox_dead_letters{job="fanfare-good",instance="15"}', values: 0+0x30}
      - {series: 'fanfare_retention_lag_seconds{job="fanfare-bad",instance="16"}', values: 0+60x30}
      - {series: 'fanfare_retention_lag_seconds{job="fanfare-good",instance="16"}', values: 10+0x30}
      # One check saw a migration in progress (good).
      - {series: 'fanfare_streamed_table_problems{job="fanfare-bad",instance="17"}', values: 1+0x30}
      - {series: 'fanfare_streamed_table_problems{job="fanfare-good",instance="17"}', values: 0+0x23 1 1 0+0x4}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="FanfareDown",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareNotReady",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareCertificateExpiring",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareEdgeTokenExpiring",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareStoreDown",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareListenerDown",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareListenerFlapping",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareLoopStalled",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareNotificationQueueFilling",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareServerErrors",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareInternalError",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfarePublishSlow",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfarePoolSaturated",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareSubscriptionsNearLimit",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareLimitReached",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareSlowSubscribers",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareGaps",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareTasksDelayed",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareTasksDead",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareOutboxDelayed",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareDeadLetters",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareStreamedTableBroken",job="fanfare-bad"}', value: 1}
          - {labels: '{alertname="FanfareRetentionDelayed",job="fanfare-bad"}', value: 1}
