# Prometheus alert rules for hamail. Add this file to rule_files in prometheus.yml, run `promtool check rules`, and reload.
#
# To export the metrics, install prometheus-node-exporter on every node, and run
#   systemctl enable --now hamail-metrics.timer
# A sample is up to 30 s old when it is scraped, so each `for` covers at least two samples and two scrapes of 15 s.
# If two clusters have the same name, give the targets of each their own `cluster` label, or the rules treat them as one.
#
# The first two rules forward the alerts that `hamailctl status` shows. The others detect problems that a single node
# cannot report, or that only show over time. `severity` is "page" or "ticket".
groups:
  - name: hamail
    rules:
      - alert: HamailCritical
        expr: max by (cluster, name, subject) (hamail_alert{severity="critical", name!~"storage-low|database-disk-low|state-disk-low|queue-backlog|service-slow|mail-certificate-expires|node-overloaded|network-errors|clock-wrong|backup-overdue|drill-overdue|gateway-lost"}) == 1
        for: 90s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.name }} {{ $labels.subject }}"
          description: "On any node, run hamailctl status. It shows the cause and what to do."

      - alert: HamailWarning
        expr: max by (cluster, name, subject) (hamail_alert{severity="warning", name!~"no-standby|storage-low|database-disk-low|state-disk-low|queue-backlog|service-slow|mail-certificate-expires|node-overloaded|network-errors|clock-wrong|backup-overdue|drill-overdue|gateway-lost"}) == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.name }} {{ $labels.subject }}"
          description: "On any node, run hamailctl status. It shows the cause and what to do."

      # Mail is served, but the next failure would be an outage. This fires sooner than other warnings.
      - alert: HamailNoStandby
        expr: max by (cluster, subject) (hamail_alert{name="no-standby"}) == 1
        for: 3m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: nobody could take {{ $labels.subject }} over"
          description: "hamailctl why {{ $labels.subject }} shows the reason for each node."

      # This must never happen. Each node reports what it runs. During a move, two samples can be from different moments,
      # and the last sample of a dead node is stale, so only fresh ones count.
      - alert: HamailTwoActive
        expr: sum by (cluster, group) (hamail_group_held and on (cluster, instance) (time() - hamail_seen_seconds < 180)) > 1
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.group }} runs on {{ $value }} nodes"
          description: "Act now. On both nodes, run hamailctl status, then hamailctl history. Switch off the node that the history does not name as active."

      - alert: HamailDoesNotAnswer
        expr: hamail_up == 0
        for: 90s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }}: hamaild does not answer"
          description: "On that node: systemctl status hamaild; journalctl -u hamaild --since -1h."

      - alert: HamailMetricsOld
        expr: time() - hamail_seen_seconds > 180
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: no new metrics from hamail for {{ $value | humanizeDuration }}"
          description: "On that node: systemctl status hamail-metrics.timer hamail-metrics.service. Check its clock, too."

      # A node of the cluster exports no metrics: it is off, or its timer was never enabled.
      - alert: HamailNodeNotWatched
        expr: max by (cluster) (count by (cluster, instance) (hamail_node_silent_seconds)) > count by (cluster) (hamail_info)
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: some nodes export no metrics"
          description: "count by (instance) (hamail_info) lists the nodes that do. On the others: systemctl enable --now hamail-metrics.timer."

      - alert: HamailAbsent
        expr: absent(hamail_up)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "No node exports hamail's metrics"
          description: "All nodes are down, or they are not scraped. Check the node exporters and their targets in prometheus.yml."

      # A cluster that exported metrics within the last day has vanished, while others are still there.
      - alert: HamailClusterAbsent
        expr: (count by (cluster) (last_over_time(hamail_info[1d])) unless count by (cluster) (hamail_info)) and on () count(hamail_up)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: no node exports hamail's metrics any more"
          description: "All of its nodes are down, or they are not scraped. If you have removed the cluster, silence this alert for a day."

      # Certificates are renewed eight months before they expire, so renewal has been failing for a long time.
      - alert: HamailCertificateExpires
        expr: min by (cluster, node) (hamail_certificate_expires_seconds) - time() < 30 * 86400
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: the certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          description: "On {{ $labels.node }}: hamailctl pki renew."

      # Repeated failovers point to a deeper problem, even if each one worked. The window comes from the group's `failovers`.
      - alert: HamailFailovers
        expr: max by (cluster, group, window) (hamail_group_failovers) > 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: failures moved {{ $labels.group }} {{ $value }} times within {{ $labels.window }}"
          description: "hamailctl history, then hamailctl why {{ $labels.group }}."

      # hamail restarts failed resources. If one stays failed, it is in maintenance, or restarts do not help.
      - alert: HamailResourceFailed
        expr: max by (cluster, group, resource) (hamail_resources{status="failed"}) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.resource }} of {{ $labels.group }} has failed"
          description: "hamailctl why {{ $labels.group }}."

      - alert: HamailVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (hamail_info)) > 1
        for: 1d
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: nodes run different versions of hamail"
          description: "hamailctl status --json | jq '.nodes[] | {name, version}'."

  # The limits are those of [thresholds] in cluster.toml, so that Prometheus, hamailctl status and notifications agree.
  # The first two rules above leave these alerts out.
  - name: hamail-thresholds
    rules:
      - alert: HamailStorageLow
        expr: max by (cluster, subject, severity) (hamail_alert{name="storage-low"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the storage of {{ $labels.subject }} is filling up"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailDatabaseDiskLow
        expr: max by (cluster, subject, severity) (hamail_alert{name="database-disk-low"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the disk under {{ $labels.subject }} is filling up"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailStateDiskLow
        expr: max by (cluster, subject, severity) (hamail_alert{name="state-disk-low"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the state disk of {{ $labels.subject }} is filling up"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailQueueBacklog
        expr: max by (cluster, subject, severity) (hamail_alert{name="queue-backlog"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: mail is piling up in the queue of {{ $labels.subject }}"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailServiceSlow
        expr: max by (cluster, subject, severity) (hamail_alert{name="service-slow"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: greetings or logins of {{ $labels.subject }} are slow"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailMailCertificateExpires
        expr: max by (cluster, subject, severity) (hamail_alert{name="mail-certificate-expires"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a certificate of {{ $labels.subject }} expires soon, or has expired"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailNodeOverloaded
        expr: max by (cluster, subject, severity) (hamail_alert{name="node-overloaded"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.subject }} is short of CPU, memory or disk time"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailNetworkErrors
        expr: max by (cluster, subject, severity) (hamail_alert{name="network-errors"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a network interface of {{ $labels.subject }} counts errors"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailClockWrong
        expr: max by (cluster, subject, severity) (hamail_alert{name="clock-wrong"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the clock of {{ $labels.subject }} is wrong"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailBackupOverdue
        expr: max by (cluster, subject, severity) (hamail_alert{name="backup-overdue"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a backup of {{ $labels.subject }} is overdue"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailDrillOverdue
        expr: max by (cluster, subject, severity) (hamail_alert{name="drill-overdue"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a drill is overdue"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      - alert: HamailGatewayLost
        expr: max by (cluster, subject, severity) (hamail_alert{name="gateway-lost"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a node has lost its gateway"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."

      # At the rate of the last six hours, the storage will be full within a day.
      - alert: HamailStorageFullSoon
        expr: max by (cluster, group, resource) (predict_linear(hamail_storage_free_bytes[6h], 86400)) < 0
        for: 2h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: the storage of {{ $labels.group }} will be full within a day"
          description: "hamailctl readings shows the values; hamailctl status shows what to do."
