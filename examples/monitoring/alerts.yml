# Rules for Prometheus, over /metrics of a job named kosfs. Every machine tells of the whole cluster, so each is taken once.
groups:
  - name: kosfs
    rules:
      - alert: KosfsSilent
        expr: max by (job) (up{job="kosfs"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "No console answers. Type: sudo kos status"}
      - alert: KosfsDataUnreadable
        expr: max by (job) (kos_stripes_lost) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} stripes cannot be read now. See docs/RECOVERY.md"}
      - alert: KosfsLastShards
        expr: max by (job) (kos_stripes_by_spare{shards="0"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} stripes are lost with the next shard"}
      - alert: KosfsNodeAway
        expr: max by (job) (kos_nodes_away) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} nodes do not answer. Type there: sudo kos up"}
      - alert: KosfsDiskFailed
        expr: max by (job) (kos_places_failed) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "A disk has failed. Type: sudo kos disk"}
      - alert: KosfsDegraded
        expr: min by (job) (kos_healthy) == 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "It needs a look. Type: sudo kos status"}
      - alert: KosfsNearlyFull
        expr: min by (job) (kos_space_free_bytes / kos_space_bytes) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $value | humanizePercentage }} of the space is free"}
      - alert: KosfsReadsSlow
        expr: histogram_quantile(0.99, max by (job, le) (rate(kos_call_seconds_bucket{call="read"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "One read in a hundred takes more than a second. See /kos/sys/slow"}
      - alert: KosfsJobsNeverRun
        expr: max by (job) (kos_jobs_waiting{why="never"}) > 0
        for: 1h
        labels: {severity: info}
        annotations: {summary: "No node can run {{ $value }} jobs. Type: kos ps"}
