# Alert rules for mpqueue: `rule_files` of Prometheus. Thresholds are a start; set them to what the
# work behind the queue promises. Names and meanings: docs/howto/metrics.md.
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
          description: "The scraper says why on stderr. Check the path and its permissions."
      - alert: MpqueueItemsWait
        expr: mpqueue_oldest_ready_age_seconds > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }}: the oldest item waits for {{ $value | humanizeDuration }}"
          description: "The consumer is gone, too slow, or holds one item: see mpqueue top."
      - alert: MpqueueNoConsumer
        expr: mpqueue_consumer_attached == 0 and mpqueue_depth > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} has items and no consumer"
          description: "Start the consumer; what was put is kept until then."
      - alert: MpqueueNotOpenedSinceBoot
        expr: mpqueue_live == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: nobody has opened it since the machine started"
          description: "Its producers and its consumer have not come up."
      - alert: MpqueuePoisoned
        expr: mpqueue_poisoned == 1 or mpqueue_fault == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }} refuses puts after a failed flush or a fault"
          description: "Check the disk, stop its processes, run mpqueue repair."
      - alert: MpqueueItemsLost
        expr: increase(mpqueue_lost_items_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }}: damaged items were met"
          description: "Run mpqueue verify; damaged bytes are kept in corrupt/."
      - alert: MpqueueEngineLostItems
        expr: increase(mpqueue_forward_sink_lost_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.queue }}: the engine lost items that it had confirmed"
          description: "Set the option retain, so that such items can be sent again."
      - alert: MpqueueFillsUp
        expr: predict_linear(mpqueue_backlog_bytes[30m], 4 * 3600) > mpqueue_capacity_bytes
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} will be full within four hours"
          description: "More is put than taken; puts will then wait or fail."
      - alert: MpqueueFull
        expr: increase(mpqueue_full_total[10m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: puts find no room"
          description: "They wait, fail, or are dropped, as their program says."
      - alert: MpqueueItemsDropped
        expr: increase(mpqueue_items_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: puts were dropped because there was no room"
          description: "Make the consumer faster, or the queue larger."
      - alert: MpqueueHeldUpByProducer
        expr: mpqueue_blocked_on_claim != 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: process {{ $value }} stands still in the middle of a put"
          description: "The consumer waits for it: continue or kill it."
      - alert: MpqueueOldestItemHoldsAcks
        expr: mpqueue_blocked_on_window == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: one old item holds everything"
          description: "It was handed out and is neither acked nor given back."
      - alert: MpqueueSlowFlushes
        expr: >-
          histogram_quantile(0.99, rate(mpqueue_sync_duration_seconds_bucket[10m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}: flushes take {{ $value | humanizeDuration }}"
          description: "The disk is slow or shared; puts that wait for it are as slow."
