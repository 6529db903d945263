# Prometheus alerts for conditions that need an operator; docs/operate/alarms.md has the scrape configuration.
# If you scrape several ledgers, give each ledger's targets their own label `ledger`, as the Helm chart does.
groups:
  - name: bitnexus
    rules:
      - alert: LedgerNodeDown
        expr: up{job="bitnexus"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding: check its log and exit code"
          runbook_url: docs/reference/configuration.md#exit-codes
      - alert: LedgerAllNodesDown
        expr: max by (job, namespace, ledger) (up{job="bitnexus"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node responds to Prometheus: check the nodes, the network and the token of Prometheus"
          runbook_url: docs/operate/restoring.md
      - alert: LedgerTargetsMissing
        # A pod without an address is not a target, so it has no `up`. The comparison by instance
        # ignores a change of the label `ledger`. After you delete a ledger, silence this alert for a day.
        expr: >-
          group by (job, namespace, ledger) (last_over_time(up{job="bitnexus"}[1d]))
          unless on (job, namespace, ledger) (last_over_time(up{job="bitnexus"}[1d]) and on (job, namespace, instance) up)
          or absent_over_time(up{job="bitnexus"}[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node of a ledger: check that its pods have addresses, and that the job `bitnexus` selects them"
          runbook_url: docs/operate/kubernetes.md#prometheus
      - alert: LedgerWithoutLeader
        expr: max by (job, namespace, ledger) (bitnexus_is_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader and cannot commit: a majority of the nodes must be running and connected"
          runbook_url: docs/operate/alarms.md#members-and-clocks
      - alert: LedgerMemberSilent
        expr: bitnexus_members_silent > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost contact with {{ $value }} of the members: run `bitnexus status` to list them"
          runbook_url: docs/operate/alarms.md#members-and-clocks
      - alert: LedgerAlarm
        expr: bitnexus_alarms > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has an active alarm: run `bitnexus status` for details"
          runbook_url: docs/operate/alarms.md#alarms
      - alert: LedgerNodeHalted
        expr: bitnexus_alarm_active{code=~"CORRUPT|ROLLEDBACK|SUPERSEDED"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has halted with {{ $labels.code }}: read the alarm in `bitnexus status` before you stop or restart any node"
          runbook_url: docs/operate/alarms.md#chain
      - alert: LedgerHistoryAtRisk
        expr: bitnexus_alarm_active{code=~"SPLITBRAIN|INDEXAHEAD"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}, so money could be spent twice: run `bitnexus status` for details"
          runbook_url: docs/operate/alarms.md#chain
      - alert: LedgerWithoutRedundancy
        # Remove this rule if you run fewer than three voters on purpose.
        expr: max by (job, namespace, ledger) (bitnexus_voters and bitnexus_forced_recoveries > 0) < 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster still has fewer than three voters after a recovery, so one failure stops payments: add members"
          runbook_url: docs/operate/restoring.md#add-members
      - alert: LedgerDiskFull
        expr: bitnexus_alarm_active{code="NOSPACE"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects transactions for lack of space: free or add space"
          runbook_url: docs/operate/troubleshooting.md#full-disks
      - alert: LedgerTokenExpires
        expr: bitnexus_token_expiry_unix_s > 0 and bitnexus_token_expiry_unix_s - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a token that expires within 14 days: find it with `bitnexus token list --live`, and rotate it"
          runbook_url: docs/operate/access.md#tokens
      - alert: LedgerTokenExpiresSoon
        expr: bitnexus_token_expiry_unix_s > 0 and bitnexus_token_expiry_unix_s - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a token that expires within a day, after which its client is rejected: rotate or remove it now"
          runbook_url: docs/operate/access.md#tokens
      - alert: LedgerAuthenticationFails
        # More than three rejections per minute, and more than twice the rate of the hour before the last.
        expr: >-
          rate(bitnexus_http_answers_total{status="401"}[5m]) > 0.05
          unless rate(bitnexus_http_answers_total{status="401"}[5m]) <= 2 * rate(bitnexus_http_answers_total{status="401"}[1h] offset 1h)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects more tokens than usual: check for an expired or removed token, and for an outdated access file"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerBlockRejected
        expr: bitnexus_blocks_rejected > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} disagrees with another member about a block: run `bitnexus status` for the reason"
          runbook_url: docs/operate/alarms.md#chain
      - alert: LedgerStalled
        expr: bitnexus_dependencies_stalled > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a stalled disk, index or log: run `bitnexus status` for details"
          runbook_url: docs/operate/alarms.md#stalls
      - alert: LedgerMemberSlow
        expr: bitnexus_alarm_active{code=~"SLOWDISK|SLOWCPU"} > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }} and is far slower than the other voters: check its I/O limits or its CPU quota"
          runbook_url: docs/operate/alarms.md#slow-members
      - alert: LedgerLogDrops
        expr: increase(bitnexus_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines: check the program that reads its stderr"
          runbook_url: docs/operate/alarms.md#log
      - alert: LedgerSubmitsSlow
        expr: histogram_quantile(0.99, rate(bitnexus_submit_duration_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value }} s for the slowest 1% of submits: check the save, round-trip and queueing times"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerPeerSlow
        expr: histogram_quantile(0.9, rate(bitnexus_peer_round_trip_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has round trips of {{ $value }} s to {{ $labels.peer }}, which can cause elections: check the network and the CPU load of both nodes"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerVersionsDiffer
        expr: count by (job, namespace, ledger) (count by (job, namespace, ledger, version) (bitnexus_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "The nodes run different versions: finish the upgrade"
          runbook_url: docs/operate/upgrading.md#upgrade
      - alert: LedgerNodeBehind
        expr: >-
          max by (job, namespace, ledger) (bitnexus_commit_index)
          - on (job, namespace, ledger) group_right () bitnexus_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} blocks behind, which reduces the cluster's fault tolerance: unless it is catching up, check its disk, CPU and network"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerDiskFills
        expr: predict_linear(bitnexus_disk_free_bytes[6h], 3 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will run out of disk space within three days and then reject new transactions: add space"
          runbook_url: docs/operate/troubleshooting.md#full-disks
      - alert: LedgerDiskFails
        expr: bitnexus_disk_sync_us > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a disk that takes {{ $value }} µs to sync: check the system log and other load on the disk"
          runbook_url: docs/operate/alarms.md#disks-and-processes
      - alert: LedgerCertificateEnds
        expr: bitnexus_alarm_active{code="CERTIFICATE"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a certificate that is due for renewal: run `bitnexus cluster renew`"
          runbook_url: docs/operate/deploying.md#certificates
      - alert: LedgerCertificateEndsSoon
        expr: bitnexus_certificate_ends_s - time() < 7 * 86400 and ignoring (code) bitnexus_alarm_active{code="CERTIFICATE"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a certificate that expires within a week, after which clients will reject it: run `bitnexus cluster renew` now"
          runbook_url: docs/operate/deploying.md#certificates
      - alert: LedgerClockBehind
        expr: bitnexus_chain_ahead_s > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a clock that is {{ $value }} s behind the chain: check NTP"
          runbook_url: docs/operate/troubleshooting.md#clocks
      - alert: LedgerRefuses
        expr: rate(bitnexus_http_answers_total{status=~"429|507"}[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting transactions: for 507, free disk space, and for 429, use larger batches, fewer clients or faster disks"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerElects
        expr: increase(bitnexus_term[1h]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Leader elections are frequent: check the network and the disk sync latency"
          runbook_url: docs/operate/alarms.md#key-metrics
      - alert: LedgerBackupLags
        # Raise this limit if backup_interval_s exceeds 300.
        expr: bitnexus_backup_lag_s > 600 or bitnexus_backup_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Backups are failing or late: run `bitnexus status` for the cause"
          runbook_url: docs/operate/alarms.md#access-backups-and-postgresql
      - alert: LedgerCheckpointBehind
        expr: bitnexus_checkpoint_lag_blocks > 10000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL is {{ $value }} blocks behind: run `bitnexus status` for the cause"
          runbook_url: docs/operate/alarms.md#access-backups-and-postgresql
      - alert: LedgerCheckpointLags
        expr: bitnexus_checkpoint_lag_s > 600 or bitnexus_checkpoint_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL is unavailable or more than 10 minutes behind: run `bitnexus status` for the cause"
          runbook_url: docs/operate/alarms.md#access-backups-and-postgresql
