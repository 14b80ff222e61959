# Prometheus alerting rules. They assume that a job named "waypost" scrapes every node.
# Each rule corresponds to the problem of the same name, which 'waypost status' describes.
# A clause with ALERTS keeps an alert firing while its problem goes on with another cause, so that it is not reported as resolved.
# See docs/reference/runbook.md for how to respond to each alert.
groups:
  - name: waypost
    interval: 15s # With the default of one minute, a short "for" would take two minutes.
    rules:
      - alert: WaypostNoQuorum
        expr: min by (job) (waypost_problems{kind="NoQuorum"}) > 0 or max by (job) (up{job="waypost"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no quorum and is rejecting writes.", runbook: "docs/reference/runbook.md#waypostnoquorum"}
      - alert: WaypostMemberDown
        expr: >-
          max by (job) (waypost_problems{kind=~"MemberDown|NoQuorum"}) > 0 unless min by (job) (waypost_problems{kind="NoQuorum"}) > 0
          or max by (job) (waypost_problems{kind="NoQuorum"}) > 0 and on (job) ALERTS{alertname="WaypostMemberDown", alertstate="firing"}
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "A cluster member is down or unreachable.", runbook: "docs/reference/runbook.md#waypostmemberdown"}
      - alert: WaypostMemberBehind
        expr: >-
          max by (job) (waypost_problems{kind="MemberBehind"}) > 0
          or max by (job) (waypost_problems{kind="MemberDown"}) > 0 and on (job) ALERTS{alertname="WaypostMemberBehind", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A reachable member is not catching up with the log.", runbook: "docs/reference/runbook.md#waypostmemberbehind"}
      - alert: WaypostFrequentElections
        expr: max by (job) (waypost_problems{kind="FrequentElections"}) > 0
        labels: {severity: warning}
        annotations: {summary: "The leader changed more than 5 times in 15 minutes.", runbook: "docs/reference/runbook.md#waypostfrequentelections"}
      - alert: WaypostClockSkew
        expr: max by (job) (waypost_problems{kind="ClockSkew"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The clocks of two members differ by a minute or more.", runbook: "docs/reference/runbook.md#waypostclockskew"}
      - alert: WaypostSlowDisk
        expr: waypost_problems{kind="SlowDisk"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The median disk sync time on {{ $labels.instance }} exceeds 50 ms.", runbook: "docs/reference/runbook.md#waypostslowdisk"}
      - alert: WaypostDiskLow
        expr: waypost_problems{kind="DiskLow"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk of {{ $labels.instance }} is nearly full.", runbook: "docs/reference/runbook.md#waypostdisklow"}
      - alert: WaypostDiskFull
        expr: waypost_problems{kind="DiskFull"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.instance }} is full or failing.", runbook: "docs/reference/runbook.md#waypostdiskfull"}
      - alert: WaypostSnapshotFailing
        expr: waypost_problems{kind="SnapshotFailing"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write snapshots, so its log keeps growing.", runbook: "docs/reference/runbook.md#waypostsnapshotfailing"}
      - alert: WaypostAuditLogFailing
        expr: waypost_problems{kind="AuditLogFailing"} > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is losing audit lines.", runbook: "docs/reference/runbook.md#waypostauditlogfailing"}
      - alert: WaypostEtcdFailing
        expr: waypost_problems{kind="EtcdFailing"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot write to etcd, or etcd has lost data.", runbook: "docs/reference/runbook.md#waypostetcdfailing"}
      - alert: WaypostFewFilesLeft
        expr: waypost_problems{kind="FewFilesLeft"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is using more than 70% of its file descriptors.", runbook: "docs/reference/runbook.md#waypostfewfilesleft"}
      - alert: WaypostChecksBehind
        expr: waypost_problems{kind="ChecksBehind"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot run its health checks on time.", runbook: "docs/reference/runbook.md#waypostchecksbehind"}
      - alert: WaypostComponentDown
        expr: waypost_problems{kind="ComponentDown"} > 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "A listener or background task of {{ $labels.instance }} is not running.", runbook: "docs/reference/runbook.md#waypostcomponentdown"}
      # The next three rules use a metric with a service label, so that each alert can be routed to the service's owner.
      - alert: WaypostServiceDown
        # A node that is cut off has an outdated catalog.
        expr: >-
          max by (job, service) (waypost_service_state{state="down"} unless on (job, instance) waypost_hears_majority == 0)
          or max by (job, service) (ALERTS{alertname="WaypostServiceDown", alertstate="firing"}) and on (job) max by (job) (waypost_hears_majority) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.service }} has no usable instance.", runbook: "docs/reference/runbook.md#waypostservicedown"}
      - alert: WaypostServiceDegraded
        # A deployment may replace the instances one by one, which should not raise an alert.
        expr: >-
          max by (job, service) (waypost_service_state{state="degraded"} unless on (job, instance) waypost_hears_majority == 0)
          unless on (job, service) waypost_traffic_calls_failing > 0
          unless on (job, service) waypost_degraded_by_machine
          or max by (job, service) (waypost_service_state{state=~"degraded|down"} unless on (job, instance) waypost_hears_majority == 0) and on (job, service) ALERTS{alertname="WaypostServiceDegraded", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.service }} has a faulty instance, or fewer usable ones than its declared minimum.", runbook: "docs/reference/runbook.md#waypostservicedegraded"}
      - alert: WaypostCallsFailing
        expr: >-
          max by (job, service) (waypost_traffic_calls_failing) > 0
          or max by (job, service) (waypost_service_state{state="down"} unless on (job, instance) waypost_hears_majority == 0) and on (job, service) ALERTS{alertname="WaypostCallsFailing", alertstate="firing"}
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "Consumers or providers report that the calls to {{ $labels.service }} fail.", runbook: "docs/reference/runbook.md#waypostcallsfailing"}
      - alert: WaypostAddressTaken
        expr: max by (job) (waypost_problems{kind="AddressTaken"}) > 0
        labels: {severity: warning}
        annotations: {summary: "Another service has registered the address of a dead instance.", runbook: "docs/reference/runbook.md#waypostaddresstaken"}
      - alert: WaypostWorkerDown
        expr: >-
          max by (job, program) (waypost_program_state{state="down"} unless on (job, instance) waypost_hears_majority == 0)
          or max by (job, program) (ALERTS{alertname="WaypostWorkerDown", alertstate="firing"}) and on (job) max by (job) (waypost_hears_majority) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No replica of the worker {{ $labels.program }} stays running.", runbook: "docs/reference/runbook.md#waypostworkerdown"}
      - alert: WaypostWorkerDegraded
        # WaypostMemberDown or WaypostReplicaMissing reports the loss of a machine.
        expr: >-
          max by (job, program) (waypost_program_state{state="degraded"} unless on (job, instance) waypost_hears_majority == 0)
          unless on (job, program) label_replace(waypost_degraded_by_machine, "program", "$1", "service", "(.+)")
          or max by (job, program) (waypost_program_state{state=~"degraded|down"} unless on (job, instance) waypost_hears_majority == 0) and on (job, program) ALERTS{alertname="WaypostWorkerDegraded", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The worker {{ $labels.program }} has missing or failing replicas.", runbook: "docs/reference/runbook.md#waypostworkerdegraded"}
      - alert: WaypostJobFailed
        expr: >-
          max by (job, program) (waypost_program_state{state="failed"} unless on (job, instance) waypost_hears_majority == 0)
          or max by (job, program) (waypost_program_state{state="overdue"} unless on (job, instance) waypost_hears_majority == 0) and on (job, program) ALERTS{alertname="WaypostJobFailed", alertstate="firing"}
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The latest run of the job {{ $labels.program }} has failed.", runbook: "docs/reference/runbook.md#waypostjobfailed"}
      - alert: WaypostJobOverdue
        expr: >-
          max by (job, program) (waypost_program_state{state="overdue"} unless on (job, instance) waypost_hears_majority == 0)
          or max by (job, program) (waypost_program_state{state="failed"} unless on (job, instance) waypost_hears_majority == 0) and on (job, program) ALERTS{alertname="WaypostJobOverdue", alertstate="firing"}
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "A run of the job {{ $labels.program }} holds up the next one.", runbook: "docs/reference/runbook.md#waypostjoboverdue"}
      # The problem itself begins only five minutes after the run was due.
      - alert: WaypostJobMissed
        expr: max by (job) (waypost_problems{kind="JobMissed"}) > 0
        labels: {severity: warning}
        annotations: {summary: "A scheduled job has not started.", runbook: "docs/reference/runbook.md#waypostjobmissed"}
      - alert: WaypostReplicaMissing
        expr: max by (job) (waypost_problems{kind="ReplicaMissing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A deployed program lacks a replica on one of its machines.", runbook: "docs/reference/runbook.md#waypostreplicamissing"}
      - alert: WaypostReplicaUnrecorded
        expr: max by (job) (waypost_problems{kind="ReplicaUnrecorded"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A deployed program runs in a version or on a machine that its record does not have.", runbook: "docs/reference/runbook.md#waypostreplicaunrecorded"}
      - alert: WaypostProgramStopped
        expr: max by (job) (waypost_problems{kind="ProgramStopped"}) > 0
        labels: {severity: warning}
        annotations: {summary: "A machine has stopped programs that a later deploy has superseded.", runbook: "docs/reference/runbook.md#waypostprogramstopped"}
      - alert: WaypostMountLost
        expr: max by (job) (waypost_problems{kind="MountLost"}) > 0
        labels: {severity: warning}
        annotations: {summary: "A deployed program has lost a volume or a temporary path.", runbook: "docs/reference/runbook.md#waypostmountlost"}
      # Every node exports every rollout, so the next four rules combine the nodes that are not cut off.
      - alert: WaypostRolloutRolledBack
        expr: max by (job, service, version) (waypost_rollout_problem{kind="RolloutRolledBack"} unless on (job, instance) waypost_hears_majority == 0)
        labels: {severity: warning}
        annotations: {summary: "Version {{ $labels.version }} of {{ $labels.service }} was rejected.", runbook: "docs/reference/runbook.md#waypostrolloutrolledback"}
      - alert: WaypostRolloutPaused
        expr: max by (job, service, version) (waypost_rollout_problem{kind="RolloutPaused"} unless on (job, instance) waypost_hears_majority == 0)
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "The rollout of {{ $labels.service }} {{ $labels.version }} is paused.", runbook: "docs/reference/runbook.md#waypostrolloutpaused"}
      - alert: WaypostRolloutStuck
        expr: max by (job, service, version) (waypost_rollout_problem{kind="RolloutStuck"} unless on (job, instance) waypost_hears_majority == 0)
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "The rollout of {{ $labels.service }} {{ $labels.version }} is still waiting for its first instance.", runbook: "docs/reference/runbook.md#waypostrolloutstuck"}
      - alert: WaypostInstancesUnused
        expr: max by (job, service, version) (waypost_rollout_problem{kind="InstancesUnused"} unless on (job, instance) waypost_hears_majority == 0)
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Most healthy instances of {{ $labels.service }} get no calls.", runbook: "docs/reference/runbook.md#waypostinstancesunused"}
      - alert: WaypostLeasesExpiring
        expr: max by (job) (waypost_problems{kind="LeasesExpiring"}) > 0
        labels: {severity: warning}
        annotations: {summary: "Unusually many instances were evicted in 15 minutes.", runbook: "docs/reference/runbook.md#waypostleasesexpiring"}
      # This rule ignores agents that have been down for long, because their machines were probably retired.
      - alert: WaypostAgentDown
        expr: max by (job) (waypost_agents{state="silent"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "An agent has crashed or cannot reach the registry.", runbook: "docs/reference/runbook.md#waypostagentdown"}
      - alert: WaypostBackupOverdue
        expr: waypost_problems{kind="BackupOverdue"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The scheduled backup on {{ $labels.instance }} is failing or overdue.", runbook: "docs/reference/runbook.md#waypostbackupoverdue"}
      - alert: WaypostNotificationsFailing
        expr: waypost_problems{kind="NotificationsFailing"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot send notifications.", runbook: "docs/reference/runbook.md#waypostnotificationsfailing"}
      - alert: WaypostCredentialEnding
        expr: max by (job) (waypost_problems{kind="CredentialEnding"}) > 0
        labels: {severity: warning}
        annotations: {summary: "A token, fingerprint or TLS certificate ends soon.", runbook: "docs/reference/runbook.md#waypostcredentialending"}
      - alert: WaypostInsecureAccess
        expr: max by (job) (waypost_problems{kind="InsecureAccess"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "Clients are not secured, or a token was sent in plaintext.", runbook: "docs/reference/runbook.md#waypostinsecureaccess"}
      - alert: WaypostDnsRefused
        expr: max by (job) (waypost_problems{kind="DnsRefused"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A node keeps refusing DNS queries for a registered service.", runbook: "docs/reference/runbook.md#waypostdnsrefused"}
      - alert: WaypostMtlsUnconfirmed
        expr: max by (job) (waypost_problems{kind="MtlsUnconfirmed"}) > 0
        labels: {severity: critical}
        annotations: {summary: "An instance has not confirmed the enforcement of mutual TLS, or its list of callers.", runbook: "docs/reference/runbook.md#waypostmtlsunconfirmed"}
      - alert: WaypostMtlsNotEnforced
        expr: max by (job) (waypost_problems{kind="MtlsNotEnforced"}) > 0
        labels: {severity: critical}
        annotations: {summary: "A service admits anyone, although its file enforces mutual TLS.", runbook: "docs/reference/runbook.md#waypostmtlsnotenforced"}
      - alert: WaypostLoginFailing
        expr: max by (job) (waypost_problems{kind="LoginFailing"}) > 0
        for: 15s
        labels: {severity: warning}
        annotations: {summary: "Clients cannot log in, or soon will not be able to.", runbook: "docs/reference/runbook.md#waypostloginfailing"}
      - alert: WaypostSiteLinkDown
        expr: waypost_problems{kind="SiteLinkDown"} > 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "A link from {{ $labels.instance }} to another site is down.", runbook: "docs/reference/runbook.md#waypostsitelinkdown"}
      - alert: WaypostUpgradeUnfinished
        expr: max by (job) (waypost_problems{kind="UpgradeUnfinished"}) > 0
        for: 1d
        labels: {severity: warning}
        annotations: {summary: "An upgrade was started but not finished.", runbook: "docs/reference/runbook.md#waypostupgradeunfinished"}
