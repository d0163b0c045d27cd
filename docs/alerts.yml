# Alert rules for Prometheus, over the metrics of docs/operations/monitoring.md. In prometheus.yml: rule_files: [alerts.yml]
groups:
  - name: starling
    rules:
      - alert: StarlingJobStandsStill
        # Its leader says so; or no new version came while the job ran, whoever leads; or all nodes that knew it are gone.
        expr: |
          max by (model) (starling_step_age_seconds) > 1800
          or max by (model) (min_over_time(starling_job_running[30m])) == 1
            and max by (model) (starling_job_running offset 30m) == 1
            unless max by (model) (changes(starling_policy_version[30m])) > 0
          or max by (model) (last_over_time(starling_job_running[1d])) == 1
            unless max by (model) (starling_job_running)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The job of model {{ $labels.model }} has not made a step for half an hour"
          description: "`starling status` on one of its servers names the wait and what helps."

      - alert: StarlingNodeWaits
        # Waits that are part of a node's day are left out: nobody need do anything about them.
        expr: max by (instance, reason) (starling_waiting_seconds{reason!~"paused|draining|no_job|no_model|quota_full"}) > 600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has waited for over ten minutes: {{ $labels.reason }}"
          description: "`starling status` there says for what, and what helps."

      - alert: StarlingDiskFull
        expr: |
          max by (instance) (starling_waiting{reason=~"disk_full|disk_failing"}) > 0
          or min by (instance) (starling_store_headroom_bytes) < 1e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The store of {{ $labels.instance }} has less than 1 GB left, or its disk refuses writes"
          description: "Free space on the disk, or start the node with a larger `--store-quota`."

      - alert: StarlingPeersUnreachable
        expr: |
          sum by (instance) (starling_peers_unreachable) > 0
          or max by (instance) (starling_waiting{reason="peers_unreachable"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach nodes that it needs"
          description: "`starling doctor` there checks each address."

      - alert: StarlingPolicyMismatch
        expr: max by (model) (starling_mismatch_alarm) > 0
        labels: {severity: critical}
        annotations:
          summary: "Model {{ $labels.model }} is trained on tokens that another policy sampled"
          description: "`starling job report` shows since when: compare the weight formats and devices of its servers."

      - alert: StarlingTooFewCopies
        expr: sum(starling_rollouts_underreplicated) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} rollouts lie on fewer nodes than their jobs ask for"
          description: "`starling node list` shows which servers are gone: start one of them, or another server."
