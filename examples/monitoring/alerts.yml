# Prometheus alert rules for a scrape job named kosfs. Every machine reports the whole cluster, so the rules aggregate with max or min.
groups:
  - name: kosfs
    rules:
      - alert: KosfsSilent
        expr: max by (job) (up{job="kosfs"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "No kosfs console is reachable. Run `sudo kos status` on a cluster machine."}
      - alert: KosfsDataUnreadable
        expr: max by (job) (kos_stripes_lost) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} stripes are unreadable. See docs/admin/recovery.md."}
      - alert: KosfsLastShards
        expr: max by (job) (kos_stripes_by_spare{shards="0"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} stripes have no redundancy left. They become unreadable if they lose another shard."}
      - alert: KosfsNodeAway
        expr: max by (job) (kos_nodes_away) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} nodes are unreachable. Run `sudo kos up` on those machines."}
      - alert: KosfsDiskFailed
        expr: max by (job, host, dir) (kos_disk_failed) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The disk of {{ $labels.dir }} on {{ $labels.host }} has failed. Run `sudo kos disk` there for details."}
      - alert: KosfsDegraded
        expr: min by (job) (kos_healthy) == 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "The cluster is degraded. Run `sudo kos status` for the reason."}
      - alert: KosfsNearlyFull
        expr: min by (job) (kos_space_free_bytes / kos_space_bytes) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Only {{ $value | humanizePercentage }} of the space is free. Remove files or add disks."}
      - alert: KosfsReadsSlow
        expr: histogram_quantile(0.99, max by (job, le) (rate(kos_call_seconds_bucket{call="read"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The p99 read latency is above one second. /kos/sys/slow lists the slowest calls."}
      - alert: KosfsJobsNeverRun
        expr: max by (job) (kos_jobs_waiting{why="never"}) > 0
        for: 1h
        labels: {severity: info}
        annotations: {summary: "{{ $value }} queued jobs cannot run on any node. Run `kos ps` for the reasons."}
