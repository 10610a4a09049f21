# Prometheus rules for the jobs `kontiki` (/metrics) and `kontiki-store` (/metrics/store): see docs/how-to/monitoring.md.
groups:
- name: kontiki
  rules:
  - alert: KontikiServerDown
    expr: up{job="kontiki"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} is down'
      action: kontiki status
  - alert: KontikiProblem
    expr: max by (machine, cause) (kontiki_problems{job="kontiki"}) > 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: 'kontiki status reports a problem: {{ $labels.cause }} {{ $labels.machine }}'
      action: kontiki status
  - alert: KontikiNoLeader
    expr: etcd_server_has_leader{job="kontiki-store"} == 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} has no leader and cannot accept writes'
      action: kontiki status
  - alert: KontikiLeaderChanges
    expr: increase(etcd_server_leader_changes_seen_total{job="kontiki-store"}[15m]) > 4
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: 'The leader is changing frequently'
      action: kontiki why leader
  - alert: KontikiMemberBehind
    expr: scalar(max(etcd_server_proposals_applied_total{job="kontiki-store"} offset 2m)) > etcd_server_proposals_applied_total{job="kontiki-store"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} is more than two minutes behind'
      action: kontiki status
  - alert: KontikiSlowDisk
    expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki-store"}[5m])) > 0.35
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} per fsync'
      action: Move the data directory to a dedicated disk
  - alert: KontikiWritesFail
    expr: rate(etcd_server_proposals_failed_total{job="kontiki-store"}[5m]) > 1
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: 'Writes through {{ $labels.instance }} fail'
      action: kontiki status
  - alert: KontikiApiErrors
    expr: sum(rate(apiserver_request_total{job="kontiki",code=~"5.."}[5m])) / sum(rate(apiserver_request_total{job="kontiki",door="rest"}[5m])) > 0.05
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: '{{ $value | humanizePercentage }} of REST requests fail'
      action: Look for a webhook or an aggregated API that is down
  - alert: KontikiApiOverloaded
    expr: rate(apiserver_requests_refused_total{job="kontiki"}[5m]) > 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} is overloaded and rejects requests'
      action: Look for a client that sends requests in a tight loop
  - alert: KontikiPanics
    expr: increase(apiserver_panics_total{job="kontiki"}[1h]) > 0
    for: 0m
    labels: {severity: warning}
    annotations:
      summary: 'A request made {{ $labels.instance }} panic'
      action: Report it as a bug, with the panic message from the log
  - alert: KontikiControllerFails
    expr: sum by (controller) (rate(kontiki_agents_reconciles_total{job="kontiki",outcome="retry"}[5m])) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'The controller {{ $labels.controller }} keeps failing'
      action: kubectl get events -A --field-selector type=Warning
  - alert: KontikiFewFiles
    expr: process_open_fds{job="kontiki"} / process_max_fds{job="kontiki"} > 0.8
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} is running out of file descriptors'
      action: Raise LimitNOFILE in its systemd unit
  - alert: KontikiMemoryShort
    expr: sum by (instance) (kontiki_memory_bytes{job="kontiki"}) / max by (instance) (kontiki_memory_budget_bytes{job="kontiki"}) > 0.85
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} will soon have no memory for new objects'
      action: kontiki status
  - alert: KontikiBackupFails
    expr: kontiki_backup_failing{job="kontiki"} == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} cannot save backups'
      action: kontiki status
  - alert: KontikiBackupOld
    expr: time() - kontiki_backup_last_success_timestamp_seconds{job="kontiki"} > 2 * kontiki_backup_interval_seconds{job="kontiki"}
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} has no backup from the last two intervals'
      action: kontiki status
