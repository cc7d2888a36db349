# Prometheus alert rules for mpqueue. Add this file to `rule_files` and adjust the thresholds to
# your latency requirements. The metrics are described in docs/howto/metrics.md.
groups:
  - name: mpqueue
    rules:
      - alert: MpqueueUnreadable
        expr: mpqueue_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} cannot be read"
          description: "Check the path and its permissions. The exporter logs the error to stderr."
      - alert: MpqueueOldItems
        expr: mpqueue_oldest_ready_age_seconds > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} has an item that is {{ $value | humanizeDuration }} old"
          description: "The consumer is down, too slow or stuck on one item. Run mpqueue top."
      - alert: MpqueueNoConsumer
        expr: mpqueue_consumer_attached == 0 and mpqueue_ready_items > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} has ready items but no consumer"
          description: "Start the consumer. Items remain queued until it acks them."
      - alert: MpqueueOnlyRetries
        expr: >-
          increase(mpqueue_items_nacked_total[30m]) > 0
          and increase(mpqueue_items_acked_total[30m]) == 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }}: items keep being retried, and none succeeds"
          description: "Check the consumer's log and the services that its jobs depend on."
      - alert: MpqueueDeadLetters
        expr: increase(mpqueue_dead_items_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} has new dead letters"
          description: "Run mpqueue dead list, fix the cause and run mpqueue dead retry."
      - alert: MpqueueNotOpenedSinceBoot
        expr: mpqueue_live == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} has not been opened since the last reboot"
          description: "Check that the producers and the consumer have started."
      - alert: MpqueuePoisoned
        expr: mpqueue_poisoned == 1 or mpqueue_fault == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} rejects puts after a failed flush or an internal error"
          description: "Check the disk, stop all processes using the queue and run mpqueue repair."
      - alert: MpqueueItemsLost
        expr: increase(mpqueue_lost_items_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} lost items to corruption"
          description: "Run mpqueue verify. The corrupt data is quarantined in corrupt/."
      - alert: MpqueueBrokerLostItems
        expr: increase(mpqueue_forward_sink_lost_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }}: the broker lost items that it had confirmed"
          description: "Set the retain option so that lost items can be resent in the future."
      - alert: MpqueueFillingUp
        expr: predict_linear(mpqueue_free_bytes[30m], 4 * 3600) <= 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} will be full within four hours"
          description: "Producers are faster than the consumer. Puts to a full queue block or fail."
      - alert: MpqueueFull
        expr: increase(mpqueue_full_total[10m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} is full"
          description: "Puts are blocking, failing or being dropped. Run mpqueue doctor."
      - alert: MpqueueItemsDropped
        # A reboot can lower the counter to its last saved value, which increase() would count.
        expr: >-
          increase(mpqueue_items_dropped_total[10m]) > 0
          unless resets(mpqueue_items_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} dropped items because it was full"
          description: "Speed up the consumer or increase the queue's capacity."
      - alert: MpqueueBlockedByProducer
        expr: mpqueue_blocked_on_claim != 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: process {{ $value }} is stalled in the middle of a put"
          description: "The unfinished put blocks the consumer. Resume or kill the process."
      - alert: MpqueueSlowFlushes
        expr: >-
          histogram_quantile(0.99, rate(mpqueue_sync_duration_seconds_bucket[10m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: the p99 flush time is {{ $value | humanizeDuration }}"
          description: "The disk is slow or overloaded, which delays durable puts."
