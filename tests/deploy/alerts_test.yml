# For promtool test rules: a home that is away for five minutes is no news, one that stays away is.
rule_files: [collective-alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'collective_problem{job="collective", instance="alice", kind="member-down", subject="bob.media.collective", severity="warning"}'
        values: "_x10 1x5 _x20 1x30"
      - series: 'collective_backup_newest_timestamp_seconds{instance="alice", datastore="/backups", owner="alice"}'
        values: "0x60"
      - series: 'collective_backup_within_seconds{instance="alice", datastore="/backups", owner="alice"}'
        values: "1800x60"
      - series: 'collective_backup_within_seconds{instance="bob", datastore="/new", owner="bob"}'
        values: "1800x90"
    alert_rule_test:
      - eval_time: 80m
        alertname: CollectiveBackupMissing
        exp_alerts:
          - exp_labels: {instance: bob, datastore: /new, owner: bob, severity: warning}
            exp_annotations:
              summary: /new has no backup with all its copies
              remedy: Look at the backup program; collective status says whether copies are missing
      - {eval_time: 15m, alertname: CollectiveMemberDown}
      - eval_time: 55m
        alertname: CollectiveMemberDown
        exp_alerts:
          - exp_labels: {job: collective, instance: alice, kind: member-down, subject: bob.media.collective, severity: warning}
            exp_annotations: {summary: bob.media.collective cannot be reached, remedy: Call its owner}
      - {eval_time: 30m, alertname: CollectiveBackupOld}
      - eval_time: 50m
        alertname: CollectiveBackupOld
        exp_alerts:
          - exp_labels: {instance: alice, datastore: /backups, owner: alice, severity: warning}
            exp_annotations: {summary: The newest whole backup in /backups is 50m 0s old, remedy: Look at the backup program}
  # Problems without a rule of their own; a read-only disk is not called full.
  - interval: 1m
    input_series:
      - {series: 'collective_problem{instance="alice", kind="disk-read-only", subject="n2", severity="error"}', values: 1x90}
      - {series: 'collective_problem{instance="alice", kind="home-disk-full", severity="warning"}', values: 1x90}
      - {series: 'collective_problem{instance="alice", kind="disk-full", subject="n1", severity="warning"}', values: 1x90}
      - {series: 'collective_node_free_bytes{instance="alice", node="n2"}', values: 900x5 0x85}
      - {series: 'collective_node_capacity_bytes{instance="alice", node="n2"}', values: 1000x5 100x85}
    alert_rule_test:
      - eval_time: 15m
        alertname: CollectiveError
        exp_alerts:
          - exp_labels: {instance: alice, kind: disk-read-only, subject: n2, severity: critical}
            exp_annotations:
              summary: alice reports disk-read-only of n2
              remedy: collective health check names the cause and the remedy
      - eval_time: 80m
        alertname: CollectiveWarning
        exp_alerts:
          - exp_labels: {instance: alice, kind: home-disk-full, severity: warning}
            exp_annotations:
              summary: alice reports home-disk-full
              remedy: collective health check names the cause and the remedy
      - eval_time: 80m
        alertname: CollectiveDiskFull
        exp_alerts:
          - exp_labels: {instance: alice, kind: disk-full, subject: n1, node: n1, severity: warning}
            exp_annotations: {summary: "n1 is full, or will be within four days", remedy: Add storage or remove files}
  # A node fills up at each home; bob has another one with room, alice a tiny one.
  - interval: 1m
    input_series:
      - {series: 'collective_node_free_bytes{instance="alice", node="n1"}', values: 480-5x90}
      - {series: 'collective_node_capacity_bytes{instance="alice", node="n1"}', values: 1000x90}
      - {series: 'collective_node_free_bytes{instance="alice", node="n2"}', values: 10x90}
      - {series: 'collective_node_capacity_bytes{instance="alice", node="n2"}', values: 10x90}
      - {series: 'collective_node_free_bytes{instance="bob", node="n1"}', values: 480-5x90}
      - {series: 'collective_node_capacity_bytes{instance="bob", node="n1"}', values: 1000x90}
      - {series: 'collective_node_free_bytes{instance="bob", node="n2"}', values: 90000x90}
      - {series: 'collective_node_capacity_bytes{instance="bob", node="n2"}', values: 100000x90}
    alert_rule_test:
      - eval_time: 80m
        alertname: CollectiveDiskFull
        exp_alerts:
          - exp_labels: {instance: alice, node: n1, severity: warning}
            exp_annotations: {summary: "n1 is full, or will be within four days", remedy: Add storage or remove files}
  # No news: one import, an outage of a minute on the first day, a friend's old backup. An outage of an hour is.
  - interval: 1m
    input_series:
      - {series: 'collective_node_free_bytes{instance="alice", node="n1"}', values: 400x10 380x90}
      - {series: 'collective_node_capacity_bytes{instance="alice", node="n1"}', values: 1000x100}
      - {series: 'collective_node_free_bytes{instance="bob", node="n1"}', values: 900x10 600x90}
      - {series: 'collective_node_capacity_bytes{instance="bob", node="n1"}', values: 1000x100}
      - {series: 'collective_datastore_availability_ratio{instance="alice", datastore="/new"}', values: 0.75x100}
      - {series: 'collective_datastore_watched_seconds{instance="alice", datastore="/new"}', values: 240x100}
      - {series: 'collective_datastore_availability_ratio{instance="alice", datastore="/old"}', values: 0.75x100}
      - {series: 'collective_datastore_watched_seconds{instance="alice", datastore="/old"}', values: 14400x100}
      - {series: 'collective_backup_newest_timestamp_seconds{instance="alice", owner="bob"}', values: 0x100}
      - {series: 'collective_backup_within_seconds{instance="alice", owner="bob"}', values: 1800x100}
      - {series: 'collective_datastore_own{instance="alice", owner="bob"}', values: 0x100}
    alert_rule_test:
      - {eval_time: 90m, alertname: CollectiveDiskFull}
      - {eval_time: 90m, alertname: CollectiveBackupOld}
      - eval_time: 90m
        alertname: CollectiveAvailabilityLow
        exp_alerts:
          - exp_labels: {instance: alice, datastore: /old, severity: warning}
            exp_annotations:
              summary: /old could not be read for 1h 0m 0s, more than 0.1 % of 30 days
              remedy: collective datastore set --replicas makes one copy more
