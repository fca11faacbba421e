# Alert rules for hamail: copy to where prometheus.yml's rule_files looks, then `promtool check rules` and reload.
#
# What the metrics come from: on every node, prometheus-node-exporter and
#   systemctl enable --now hamail-metrics.timer
# A look is up to 30 s old when it is scraped; no `for` below is shorter than two looks and two scrapes of 15 s.
#
# hamaild itself decides what is an alert, and `hamailctl status` shows the same ones: the first two rules pass them on. The
# others are what no node can say of itself, or what only time shows. severity: page | ticket.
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
          description: "hamailctl status on any node says why, and what to do next."

      - alert: HamailWarning
        expr: max by (cluster, name, subject) (hamail_alert{severity="warning", name!~"no-standby|storage-low|database-disk-low|state-disk-low|queue-backlog|service-slow|mail-certificate-expires|node-overloaded|network-errors|clock-wrong|backup-overdue|drill-overdue|gateway-lost"}) == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.name }} {{ $labels.subject }}"
          description: "hamailctl status on any node says why, and what to do next."

      # Mail is served, but the next failure is an outage. Sooner than other warnings.
      - alert: HamailNoStandby
        expr: max by (cluster, subject) (hamail_alert{name="no-standby"}) == 1
        for: 3m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: nobody could take {{ $labels.subject }} over"
          description: "hamailctl why {{ $labels.subject }} says of each node why it could not."

      # This must never be. Each node tells what runs on itself; during a move two looks may be of different moments, and
      # what a node last said before it died says nothing of now.
      - alert: HamailTwoActive
        expr: sum by (cluster, group) (hamail_group_held and on (cluster, instance) (time() - hamail_seen_seconds < 180)) > 1
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.group }} runs on {{ $value }} nodes"
          description: "Look at both nodes at once: hamailctl status on each. Switch off the one that hamailctl history does not name."

      - alert: HamailDoesNotAnswer
        expr: hamail_up == 0
        for: 90s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }}: hamaild does not answer"
          description: "There: systemctl status hamaild; journalctl -u hamaild --since -1h."

      - alert: HamailMetricsOld
        expr: time() - hamail_seen_seconds > 180
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: nothing new from hamail for {{ $value | humanizeDuration }}"
          description: "There: systemctl status hamail-metrics.timer hamail-metrics.service; or the clock is wrong."

      # A node that the others know, and that tells nothing itself: switched off, or its timer was never enabled.
      - alert: HamailNodeNotWatched
        expr: max by (cluster) (count by (cluster, instance) (hamail_node_silent_seconds)) > count by (cluster) (hamail_info)
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: some nodes tell nothing themselves"
          description: "count by (instance) (hamail_info) shows who does. On the others: systemctl enable --now hamail-metrics.timer."

      - alert: HamailAbsent
        expr: absent(hamail_up)
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "No node tells anything of hamail"
          description: "All nodes are gone, or nobody asks them: the node exporters, their targets in prometheus.yml."

      # A certificate renews itself eight months before its end; a warning came long ago.
      - alert: HamailCertificateExpires
        expr: min by (cluster, node) (hamail_certificate_expires_seconds) - time() < 30 * 86400
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.cluster }}: the certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          description: "On {{ $labels.node }}: hamailctl pki renew."

      # Each may have gone well; together they are an illness. The window is the longest of the group's policy that counts it.
      - alert: HamailFailovers
        expr: max by (cluster, group, window) (hamail_group_failovers) > 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: failures moved {{ $labels.group }} {{ $value }} times within {{ $labels.window }}"
          description: "hamailctl history, then hamailctl why {{ $labels.group }}."

      # hamail restarts what fails. Failed for long: it is in maintenance, or nothing helps.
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
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailDatabaseDiskLow
        expr: max by (cluster, subject, severity) (hamail_alert{name="database-disk-low"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the disk under {{ $labels.subject }} is filling up"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailStateDiskLow
        expr: max by (cluster, subject, severity) (hamail_alert{name="state-disk-low"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the state disk of {{ $labels.subject }} is filling up"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailQueueBacklog
        expr: max by (cluster, subject, severity) (hamail_alert{name="queue-backlog"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: mail is piling up in the queue of {{ $labels.subject }}"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailServiceSlow
        expr: max by (cluster, subject, severity) (hamail_alert{name="service-slow"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: greetings or logins of {{ $labels.subject }} are slow"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailMailCertificateExpires
        expr: max by (cluster, subject, severity) (hamail_alert{name="mail-certificate-expires"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a certificate of {{ $labels.subject }} expires soon, or has expired"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailNodeOverloaded
        expr: max by (cluster, subject, severity) (hamail_alert{name="node-overloaded"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.subject }} is short of CPU, memory or disk time"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailNetworkErrors
        expr: max by (cluster, subject, severity) (hamail_alert{name="network-errors"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a network interface of {{ $labels.subject }} counts errors"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailClockWrong
        expr: max by (cluster, subject, severity) (hamail_alert{name="clock-wrong"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: the clock of {{ $labels.subject }} is wrong"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailBackupOverdue
        expr: max by (cluster, subject, severity) (hamail_alert{name="backup-overdue"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a backup is overdue"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailDrillOverdue
        expr: max by (cluster, subject, severity) (hamail_alert{name="drill-overdue"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a drill is overdue"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      - alert: HamailGatewayLost
        expr: max by (cluster, subject, severity) (hamail_alert{name="gateway-lost"}) == 1
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "critical" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.cluster }}: a node has lost its gateway"
          description: "hamailctl readings shows the values; hamailctl status says what to do."

      # What only a history shows: at the rate of the last six hours it is full within a day.
      - alert: HamailStorageFullSoon
        expr: max by (cluster, group, resource) (predict_linear(hamail_storage_free_bytes[6h], 86400)) < 0
        for: 2h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.cluster }}: the storage of {{ $labels.group }} will be full within a day"
          description: "hamailctl readings shows the values; hamailctl status says what to do."
