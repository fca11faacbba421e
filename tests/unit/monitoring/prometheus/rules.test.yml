# promtool test rules rules.test.yml: what the rules do with series as the nodes tell them.
rule_files: [../../../../etc/prometheus/hamail.rules.yml]
evaluation_interval: 30s
tests:
  - name: a healthy cluster is quiet, and a planned move makes no noise
    interval: 30s
    input_series:
      - {series: 'hamail_up{instance="n1"}', values: '1x60'}
      - {series: 'hamail_up{instance="n2"}', values: '1x60'}
      - {series: 'hamail_info{cluster="c", instance="n1", node="n1", version="1"}', values: '1x60'}
      - {series: 'hamail_info{cluster="c", instance="n2", node="n2", version="1"}', values: '1x60'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n1"}', values: '0+30x60'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n2"}', values: '0+30x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n1", node="n1"}', values: '0x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n1", node="n2"}', values: '0x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n2", node="n1"}', values: '0x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n2", node="n2"}', values: '0x60'}
      # both looks show it once: they are of different moments
      - {series: 'hamail_group_held{cluster="c", instance="n1", group="mail", node="n1"}', values: '1x10 0x50'}
      - {series: 'hamail_group_held{cluster="c", instance="n2", group="mail", node="n2"}', values: '0x9 1x51'}
      - {series: 'hamail_certificate_expires_seconds{cluster="c", instance="n1", node="n1"}', values: '10000000x60'}
      - {series: 'hamail_group_failovers{cluster="c", instance="n1", group="mail", window="24 h"}', values: '1x60'}
      - {series: 'hamail_last_drill_seconds{cluster="c", instance="n1"}', values: '0x60'}
      # mail was down for one look
      - {series: 'hamail_alert{cluster="c", instance="n1", name="group-not-active", severity="critical", subject="mail"}', values: '_x9 1 _x50'}
    alert_rule_test:
      - {eval_time: 4m30s, alertname: HamailCritical}
      - {eval_time: 5m30s, alertname: HamailTwoActive}
      - {eval_time: 20m, alertname: HamailTwoActive}
      - {eval_time: 20m, alertname: HamailWarning}
      - {eval_time: 20m, alertname: HamailNoStandby}
      - {eval_time: 20m, alertname: HamailDoesNotAnswer}
      - {eval_time: 20m, alertname: HamailMetricsOld}
      - {eval_time: 20m, alertname: HamailNodeNotWatched}
      - {eval_time: 20m, alertname: HamailAbsent}
      - {eval_time: 20m, alertname: HamailCertificateExpires}
      - {eval_time: 20m, alertname: HamailFailovers}
      - {eval_time: 20m, alertname: HamailResourceFailed}
      - {eval_time: 20m, alertname: HamailDrillOverdue}
      - {eval_time: 20m, alertname: HamailVersionsDiffer}

  - name: two nodes run it
    interval: 30s
    input_series:
      - {series: 'hamail_group_held{cluster="c", instance="n1", group="mail", node="n1"}', values: '1x20'}
      - {series: 'hamail_group_held{cluster="c", instance="n2", group="mail", node="n2"}', values: '1x20'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n1"}', values: '0+30x20'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n2"}', values: '0+30x20'}
      # of another cluster: no business of this one
      - {series: 'hamail_group_held{cluster="d", instance="m1", group="mail", node="n1"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 3m
        alertname: HamailTwoActive
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, group: mail}
            exp_annotations:
              summary: "c: mail runs on 2 nodes"
              description: "Act now. On both nodes, run hamailctl status, then hamailctl history. Switch off the node that the history does not name as active."

  - name: one that died has left its last words behind
    interval: 30s
    input_series:
      - {series: 'hamail_group_held{cluster="c", instance="n1", group="mail", node="n1"}', values: '1x40'}
      - {series: 'hamail_group_held{cluster="c", instance="n2", group="mail", node="n2"}', values: '0x10 1x30'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n1"}', values: '0+30x6 180x33'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n2"}', values: '0+30x40'}
    alert_rule_test:
      - {eval_time: 7m30s, alertname: HamailTwoActive}
      - {eval_time: 20m, alertname: HamailTwoActive}

  - name: what hamaild calls pending is told once, however many nodes say so
    interval: 30s
    input_series:
      - {series: 'hamail_alert{cluster="c", instance="n1", name="group-blocked", severity="critical", subject="mail"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n2", name="group-blocked", severity="critical", subject="mail"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n2", name="no-standby", severity="warning", subject="mail"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n2", name="witness-lost", severity="warning", subject="n3"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HamailCritical}
      - eval_time: 2m
        alertname: HamailCritical
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, name: group-blocked, subject: mail}
            exp_annotations:
              summary: "c: group-blocked mail"
              description: "On any node, run hamailctl status. It shows the cause and what to do."
      - eval_time: 4m
        alertname: HamailNoStandby
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: mail}
            exp_annotations:
              summary: "c: nobody could take mail over"
              description: "hamailctl why mail shows the reason for each node."
      - {eval_time: 9m, alertname: HamailWarning}
      - eval_time: 11m
        alertname: HamailWarning
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, name: witness-lost, subject: n3}
            exp_annotations:
              summary: "c: witness-lost n3"
              description: "On any node, run hamailctl status. It shows the cause and what to do."

  - name: hamaild does not answer on n1, and n2 tells nothing any more
    interval: 30s
    input_series:
      - {series: 'hamail_up{instance="n1"}', values: '0x60'}
      - {series: 'hamail_info{cluster="c", instance="n2", node="n2", version="1"}', values: '1x60'}
      - {series: 'hamail_seen_seconds{cluster="c", instance="n2"}', values: '0x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n2", node="n1"}', values: '9x60'}
      - {series: 'hamail_node_silent_seconds{cluster="c", instance="n2", node="n2"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 2m
        alertname: HamailDoesNotAnswer
        exp_alerts:
          - exp_labels: {severity: page, instance: n1}
            exp_annotations:
              summary: "n1: hamaild does not answer"
              description: "On that node: systemctl status hamaild; journalctl -u hamaild --since -1h."
      - eval_time: 6m
        alertname: HamailMetricsOld
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, instance: n2}
            exp_annotations:
              summary: "n2: no new metrics from hamail for 6m 0s"
              description: "On that node: systemctl status hamail-metrics.timer hamail-metrics.service. Check its clock, too."
      - eval_time: 16m
        alertname: HamailNodeNotWatched
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c}
            exp_annotations:
              summary: "c: some nodes export no metrics"
              description: "count by (instance) (hamail_info) lists the nodes that do. On the others: systemctl enable --now hamail-metrics.timer."

  - name: nobody tells anything
    interval: 30s
    input_series: [{series: 'up{instance="n1"}', values: '0x60'}]
    alert_rule_test:
      - eval_time: 6m
        alertname: HamailAbsent
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "No node exports hamail's metrics"
              description: "All nodes are down, or they are not scraped. Check the node exporters and their targets in prometheus.yml."

  - name: one of several clusters vanishes
    interval: 1m
    input_series:
      - {series: 'hamail_up{instance="a1"}', values: '1x60'}
      - {series: 'hamail_info{cluster="a", instance="a1", node="n1", version="1"}', values: '1x60'}
      - {series: 'hamail_info{cluster="b", instance="b1", node="n1", version="1"}', values: '1x10 stale'}
      # c loses one node, and the other is upgraded
      - {series: 'hamail_info{cluster="c", instance="c1", node="n1", version="1"}', values: '1x10 stale'}
      - {series: 'hamail_info{cluster="c", instance="c2", node="n2", version="1"}', values: '1x10 stale'}
      - {series: 'hamail_info{cluster="c", instance="c2", node="n2", version="2"}', values: '_x13 1x60'}
    alert_rule_test:
      - {eval_time: 14m, alertname: HamailClusterAbsent}
      - eval_time: 17m
        alertname: HamailClusterAbsent
        exp_alerts: &vanished
          - exp_labels: {severity: page, cluster: b}
            exp_annotations:
              summary: "b: no node exports hamail's metrics any more"
              description: "All of its nodes are down, or they are not scraped. If you have removed the cluster, silence this alert for a day."
      - {eval_time: 1h, alertname: HamailClusterAbsent, exp_alerts: *vanished}

  - name: the only cluster vanishes, which is one alert
    interval: 1m
    input_series:
      - {series: 'hamail_up{instance="a1"}', values: '1x10 stale'}
      - {series: 'hamail_info{cluster="a", instance="a1", node="n1", version="1"}', values: '1x10 stale'}
    alert_rule_test:
      - {eval_time: 20m, alertname: HamailClusterAbsent}

  - name: what takes time
    interval: 4m
    input_series:
      - {series: 'hamail_certificate_expires_seconds{cluster="c", instance="n1", node="n2"}', values: '2600000x420'}
      - {series: 'hamail_group_failovers{cluster="c", instance="n1", group="mail", window="24 h"}', values: '2x420'}
      - {series: 'hamail_resources{cluster="c", instance="n1", group="mail", resource="postfix", node="n1", status="failed"}', values: '1x420'}
      - {series: 'hamail_resources{cluster="c", instance="n1", group="mail", resource="dovecot", node="n1", status="up"}', values: '1x420'}
      - {series: 'hamail_last_drill_seconds{cluster="c", instance="n1"}', values: '-7774000x420'}
      - {series: 'hamail_last_drill_seconds{cluster="d", instance="m1"}', values: '-7000000x420'}
      - {series: 'hamail_info{cluster="c", instance="n1", node="n1", version="1"}', values: '1x420'}
      - {series: 'hamail_info{cluster="c", instance="n2", node="n2", version="2"}', values: '1x420'}
    alert_rule_test:
      - {eval_time: 1h, alertname: HamailCertificateExpires}
      - eval_time: 5h
        alertname: HamailCertificateExpires
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, node: n2}
            exp_annotations:
              summary: "c: the certificate of n2 ends in 29d 21h 13m 20s"
              description: "On n2: hamailctl pki renew."
      - eval_time: 1h
        alertname: HamailFailovers
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, group: mail, window: 24 h}
            exp_annotations:
              summary: "c: failures moved mail 2 times within 24 h"
              description: "hamailctl history, then hamailctl why mail."
      - eval_time: 1h
        alertname: HamailResourceFailed
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, group: mail, resource: postfix}
            exp_annotations:
              summary: "c: postfix of mail has failed"
              description: "hamailctl why mail."
      - {eval_time: 20h, alertname: HamailVersionsDiffer}
      - eval_time: 26h
        alertname: HamailVersionsDiffer
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c}
            exp_annotations:
              summary: "c: nodes run different versions of hamail"
              description: "hamailctl status --json | jq '.nodes[] | {name, version}'."

  - name: each threshold has one rule, and pages only when it is critical
    interval: 30s
    input_series:
      - {series: 'hamail_alert{cluster="c", instance="n1", name="storage-low", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="database-disk-low", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="state-disk-low", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="queue-backlog", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="service-slow", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="mail-certificate-expires", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="node-overloaded", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="network-errors", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="clock-wrong", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="backup-overdue", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="drill-overdue", severity="critical", subject="x"}', values: '1x60'}
      - {series: 'hamail_alert{cluster="c", instance="n1", name="gateway-lost", severity="warning", subject="x"}', values: '1x60'}
      - {series: 'hamail_storage_free_bytes{cluster="c", instance="n1", group="mail", resource="storage"}', values: '1000-1x300'}
    alert_rule_test:
      - {eval_time: 20m, alertname: HamailCritical}
      - {eval_time: 20m, alertname: HamailWarning}
      - eval_time: 3m
        alertname: HamailStorageLow
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: the storage of x is filling up", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailDatabaseDiskLow
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: the disk under x is filling up", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailStateDiskLow
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: the state disk of x is filling up", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailQueueBacklog
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: mail is piling up in the queue of x", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailServiceSlow
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: greetings or logins of x are slow", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailMailCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: a certificate of x expires soon, or has expired", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailNodeOverloaded
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: x is short of CPU, memory or disk time", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailNetworkErrors
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: a network interface of x counts errors", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailClockWrong
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: the clock of x is wrong", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailBackupOverdue
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: a backup of x is overdue", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailDrillOverdue
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, subject: x}
            exp_annotations: {summary: "c: a drill is overdue", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 3m
        alertname: HamailGatewayLost
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, subject: x}
            exp_annotations: {summary: "c: a node has lost its gateway", description: "hamailctl readings shows the values; hamailctl status shows what to do."}
      - eval_time: 2h10m
        alertname: HamailStorageFullSoon
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, group: mail, resource: storage}
            exp_annotations: {summary: "c: the storage of mail will be full within a day", description: "hamailctl readings shows the values; hamailctl status shows what to do."}

  - name: the alerts about jobs and restore tests are forwarded
    interval: 30s
    input_series:
      - series: 'hamail_alert{cluster="c", name="restore-test-failed", severity="critical", subject="mail/backup"}'
        values: 1x30
      - series: 'hamail_alert{cluster="c", name="restore-test-overdue", severity="warning", subject="mail/far"}'
        values: 1x30
      - series: 'hamail_alert{cluster="c", name="job-failed", severity="warning", subject="mail/purge"}'
        values: 1x30
    alert_rule_test:
      - eval_time: 11m
        alertname: HamailCritical
        exp_alerts:
          - exp_labels: {severity: page, cluster: c, name: restore-test-failed, subject: mail/backup}
            exp_annotations: {summary: "c: restore-test-failed mail/backup", description: "On any node, run hamailctl status. It shows the cause and what to do."}
      - eval_time: 11m
        alertname: HamailWarning
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: c, name: restore-test-overdue, subject: mail/far}
            exp_annotations: {summary: "c: restore-test-overdue mail/far", description: "On any node, run hamailctl status. It shows the cause and what to do."}
          - exp_labels: {severity: ticket, cluster: c, name: job-failed, subject: mail/purge}
            exp_annotations: {summary: "c: job-failed mail/purge", description: "On any node, run hamailctl status. It shows the cause and what to do."}
