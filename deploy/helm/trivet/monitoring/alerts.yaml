# Prometheus rules for trivet. See docs/guides/runbook.md.
groups:
  - name: trivet
    rules:
      # Every server diagnoses the whole cluster. One without a leader is ignored, because
      # everything appears to be down from behind a partition.
      - record: job:trivet_findings:max
        expr: |
          max by (cluster, job, kind, check, level) (
            trivet_findings and on (cluster, job, instance) trivet_raft_has_leader == 1
          )

      - alert: TrivetServersAbsent
        expr: |
          group by (cluster, job) (last_over_time(trivet_raft_has_leader[1d]))
          unless on (cluster, job) trivet_raft_has_leader
          or on () absent(trivet_raft_has_leader)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus can scrape no trivet server."
          runbook_url: docs/guides/runbook.md#no-server-is-scraped

      - alert: TrivetNoLeader
        expr: max by (cluster, job) (trivet_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The servers have no leader and accept no changes."
          runbook_url: docs/guides/runbook.md#the-quorum-is-lost

      - alert: TrivetServerDown
        expr: job:trivet_findings:max{kind="server", check=~"reachable|ready|membership", level="critical"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} server(s) fail the {{ $labels.check }} check."
          runbook_url: docs/guides/runbook.md#a-server-is-down-or-gone

      - alert: TrivetServerUnhealthy
        expr: job:trivet_findings:max{kind="server", check!~"reachable|ready|membership|certificate|supervision", level=~"critical|unknown"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} server(s) fail the {{ $labels.check }} check."
          runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

      - alert: TrivetServerDiskLow
        expr: trivet_raft_disk_free_bytes / trivet_raft_disk_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of server {{ $labels.instance }} is over 90% full."
          runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

      - alert: TrivetConnectionLimit
        expr: trivet_connections_limit and on (cluster, job, instance) trivet_health{check="capacity"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} is near its limit of {{ $value }} connections (limits.connections, or its open files)."
          runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

      - alert: TrivetStateMismatch
        expr: max by (cluster, job) (increase(trivet_fsm_hash_mismatch_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The state of a server differed from the others in the last hour."
          runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

      - alert: TrivetFrequentElections
        expr: max by (cluster, job) (changes(trivet_raft_term[15m])) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The servers held more than four elections in 15 minutes."
          runbook_url: docs/guides/runbook.md#the-servers-are-overloaded

      - alert: TrivetWritesRefused
        expr: sum by (cluster, job) (rate(trivet_raft_proposals_refused_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The servers refuse changes because their queues are full."
          runbook_url: docs/guides/runbook.md#the-servers-are-overloaded

      - alert: TrivetNodeDown
        expr: job:trivet_findings:max{kind="node", check="connected", level="critical"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} node(s) are not connected."
          runbook_url: docs/guides/runbook.md#a-node-is-dead-or-partitioned

      - alert: TrivetNodeUnhealthy
        expr: job:trivet_findings:max{kind="node", check!~"connected|sink|certificate|supervision", level="critical"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} node process(es) fail the {{ $labels.check }} check."
          runbook_url: docs/guides/runbook.md#a-node-is-unhealthy

      - alert: TrivetActorFailing
        expr: job:trivet_findings:max{check="supervision", level="critical"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An actor of a {{ $labels.kind }} keeps failing, is hung or has been set aside. `trivet doctor` names it."
          runbook_url: docs/guides/runbook.md#an-actor-fails-or-hangs

      - alert: TrivetModuleFailing
        expr: job:trivet_findings:max{kind="module", level="critical"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} module(s) fail the {{ $labels.check }} check."
          runbook_url: docs/guides/runbook.md#a-module-or-sink-fails

      - alert: TrivetSinkFailing
        expr: job:trivet_findings:max{kind="node", check="sink", level="critical"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes cannot store or export module rows."
          runbook_url: docs/guides/runbook.md#a-module-or-sink-fails

      - alert: TrivetModuleLosingEvents
        expr: |
          sum by (cluster, job, module) (rate(trivet_node_modules_events_total{outcome=~"dropped|failed"}[5m]))
          / sum by (cluster, job, module) (rate(trivet_node_modules_events_total{outcome!="filtered"}[5m])) > 0.01
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Module {{ $labels.module }} loses over 1% of its events."
          runbook_url: docs/guides/runbook.md#a-module-loses-events

      - alert: TrivetCertificateExpiring
        expr: job:trivet_findings:max{check=~"certificate|issuer|root", level="warning"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.check }} needs to be renewed."
          runbook_url: docs/guides/runbook.md#a-certificate-expires

      - alert: TrivetCertificateCritical
        expr: job:trivet_findings:max{check=~"certificate|issuer|root", level="critical"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.check }} is invalid or about to expire."
          runbook_url: docs/guides/runbook.md#a-certificate-expires
