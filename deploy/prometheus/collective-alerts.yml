# Alert rules for Prometheus: rule_files in prometheus.yml names this file. The jobs that ask the homes begin with "collective".
groups:
  - name: collective
    rules:
      - alert: CollectiveNotRunning
        expr: up{job=~"collective.*"} == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The coordinator at {{ $labels.instance }} does not answer"
          remedy: "On that machine: systemctl status collective@NAME, then collective logs"
      - alert: CollectiveFilesUnreadable
        expr: collective_problem{kind="unreadable"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Files in {{ $labels.subject }} wait for a home or disk that does not answer"
          remedy: "collective health check names it"
      - alert: CollectiveFilesLost
        expr: collective_problem{kind="files-lost"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Files cannot be read whole: chunks are broken or lost, and no other copy is known"
          remedy: "collective health check names them; put them again from where they came"
      - alert: CollectiveMemberDown
        expr: collective_problem{kind="member-down"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} cannot be reached"
          remedy: "Call its owner"
      - alert: CollectiveNodeDown
        expr: collective_problem{kind="node-down"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The storage node {{ $labels.subject }} does not answer"
          remedy: "collective logs --process node"
      - alert: CollectiveCopiesMissing
        # as in the rules for backups: only the owner can help it
        expr: >-
          collective_datastore_files_below_target > 0 and delta(collective_datastore_files_below_target[6h]) >= 0
          unless collective_datastore_own == 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} files in {{ $labels.datastore }} lack copies, and it does not get better"
          remedy: "collective status says why"
      - alert: CollectiveBackupOld
        expr: time() - collective_backup_newest_timestamp_seconds > collective_backup_within_seconds unless collective_datastore_own == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest whole backup in {{ $labels.datastore }} is {{ $value | humanizeDuration }} old"
          remedy: "Look at the backup program"
      - alert: CollectiveBackupMissing
        expr: collective_backup_within_seconds unless collective_backup_newest_timestamp_seconds unless collective_datastore_own == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.datastore }} has no backup with all its copies"
          remedy: "Look at the backup program; collective status says whether copies are missing"
      - alert: CollectiveDiskBroken
        expr: collective_node_broken_chunks > 0 or collective_node_disk_errors_total > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk or object store of {{ $labels.node }} returned broken chunks or errors ({{ $value }})"
          remedy: "collective health check names the cause and the remedy; copies repair the chunks"
      - alert: CollectiveDiskFull
        # a node that is read-only or being emptied has no free bytes either, and is not full;
        # one that fills up is no problem while its home as a whole will still have room, or while half of it is free
        expr: >-
          label_replace(collective_problem{kind="disk-full"}, "node", "$1", "subject", "(.*)")
          or collective_node_free_bytes < 4 * (max_over_time(collective_node_free_bytes[1d]) - collective_node_free_bytes)
          and collective_node_free_bytes < 0.5 * collective_node_capacity_bytes
          and collective_node_free_bytes > 0.05 * collective_node_capacity_bytes
          unless on (instance) sum by (instance) (predict_linear(collective_node_free_bytes[1d], 4 * 86400)) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is full, or will be within four days"
          remedy: "Add storage or remove files"
      - alert: CollectiveCertificateEnds
        expr: collective_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.certificate }} ends in {{ $value | humanizeDuration }}"
          remedy: "It renews itself while the coordinator runs; collective logs says what failed"
      - alert: CollectiveMemberSlow
        expr: histogram_quantile(0.99, sum by (job, instance, member, path, le) (rate(collective_member_answer_seconds_bucket[30m]))) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred answers of {{ $labels.member }} takes over {{ $value | humanizeDuration }}"
          remedy: "collective ping shows each path; look at the line of both homes"
      - alert: CollectiveAvailabilityLow
        expr: (1 - collective_datastore_availability_ratio) * collective_datastore_watched_seconds > 0.001 * 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.datastore }} could not be read for {{ $value | humanizeDuration }}, more than 0.1 % of 30 days"
          remedy: "collective datastore set --replicas makes one copy more"
      # Every problem without a rule above, such as disk-read-only, home-disk-full or mount-ended.
      - alert: CollectiveError
        expr: collective_problem{severity="error", kind!~"unreadable|files-lost|node-down"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}"
          remedy: "collective health check names the cause and the remedy"
      - alert: CollectiveWarning
        expr: collective_problem{severity="warning", kind!~"member-down|member-slow|copies-missing|backup-old|disk-errors|chunks-broken|disk-full|certificate"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}"
          remedy: "collective health check names the cause and the remedy"
