# Prometheus alerting rules. They assume that a job named "waypost" scrapes every node.
# See docs/runbook.md for how to respond to each alert.
groups:
  - name: waypost
    rules:
      - alert: WaypostNoQuorum
        expr: max by (job) (waypost_hears_majority * waypost_has_leader) == 0 or max by (job) (up{job="waypost"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no quorum and is rejecting writes.", runbook: "docs/runbook.md#waypostnoquorum"}
      - alert: WaypostMemberDown
        expr: max by (job) (waypost_members - waypost_members_up) > 0 unless max by (job) (waypost_hears_majority) == 0
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "A cluster member is down or unreachable.", runbook: "docs/runbook.md#waypostmemberdown"}
      - alert: WaypostMemberBehind
        expr: waypost_peer_lag_entries > 200
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Member {{ $labels.peer }} is {{ $value }} log entries behind the leader.", runbook: "docs/runbook.md#waypostmemberbehind"}
      - alert: WaypostFrequentElections
        expr: max by (job) (increase(waypost_elections_total[15m])) > 5
        labels: {severity: warning}
        annotations: {summary: "The leader changed more than 5 times in 15 minutes.", runbook: "docs/runbook.md#waypostfrequentelections"}
      - alert: WaypostSlowDisk
        expr: histogram_quantile(0.5, rate(waypost_disk_sync_seconds_bucket[15m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The median disk sync time on {{ $labels.instance }} exceeds 50 ms.", runbook: "docs/runbook.md#waypostslowdisk"}
      - alert: WaypostDiskFull
        expr: waypost_has_disk_space == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.instance }} is full or failing.", runbook: "docs/runbook.md#waypostdiskfull"}
      - alert: WaypostFewFilesLeft
        expr: process_open_fds{job="waypost"} / process_max_fds > 0.7
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is using more than 70% of its file descriptors.", runbook: "docs/runbook.md#waypostfewfilesleft"}
      - alert: WaypostServiceDown
        expr: max by (job, service) (waypost_service_pickable) == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.service }} has no usable instance.", runbook: "docs/runbook.md#waypostservicedown"}
      - alert: WaypostLeasesExpiring
        expr: sum by (job) (increase(waypost_leases_expired_total[15m])) > 20
        labels: {severity: warning}
        annotations: {summary: "More than 20 leases expired in 15 minutes.", runbook: "docs/runbook.md#waypostleasesexpiring"}
      - alert: WaypostEvictionPaused
        expr: max by (job) (waypost_eviction_paused) > 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "Many providers fell silent together, and {{ $value }} instances will be removed within 5 minutes.", runbook: "docs/runbook.md#waypostevictionpaused"}
      - alert: WaypostBackupOverdue
        expr: waypost_backup_age_seconds > 2 * waypost_backup_interval_seconds + 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The scheduled backup on {{ $labels.instance }} is overdue.", runbook: "docs/runbook.md#waypostbackupoverdue"}
      - alert: WaypostCredentialEnding
        expr: max by (job) (waypost_tokens_ending) > 0 or waypost_certificate_left_seconds < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "A token or TLS certificate expires soon.", runbook: "docs/runbook.md#waypostcredentialending"}
      - alert: WaypostSiteLinkDown
        expr: waypost_site_up == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The link from {{ $labels.instance }} to site {{ $labels.site }} is down.", runbook: "docs/runbook.md#waypostsitelinkdown"}
