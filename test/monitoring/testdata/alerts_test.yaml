# Input for "promtool test rules". Each fault begins at minute 20. The other series and the
# earlier values are near misses, which must not fire.
rule_files: [../../../deploy/helm/trivet/monitoring/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x19 stale}
      - {series: 'trivet_raft_has_leader{job="t",instance="s2"}', values: 1 stale}
      - {series: 'trivet_raft_has_leader{job="other",instance="s3"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetServersAbsent, eval_time: 21m}
      - alertname: TrivetServersAbsent
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, job: t}
            exp_annotations:
              summary: Prometheus can scrape no trivet server.
              runbook_url: docs/guides/runbook.md#no-server-is-scraped

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x19 0x40}
      - {series: 'trivet_raft_has_leader{job="t",instance="s2"}', values: 0x60}
    alert_rule_test:
      - {alertname: TrivetNoLeader, eval_time: 20m}
      - alertname: TrivetNoLeader
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, job: t}
            exp_annotations:
              summary: The servers have no leader and accept no changes.
              runbook_url: docs/guides/runbook.md#the-quorum-is-lost

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="reachable",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="reachable",level="ok"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="disk",level="critical"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetServerDown, eval_time: 24m}
      - alertname: TrivetServerDown
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, job: t, kind: server, check: reachable, level: critical}
            exp_annotations:
              summary: 2 server(s) fail the reachable check.
              runbook_url: docs/guides/runbook.md#a-server-is-down-or-gone

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="digest",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="version",level="warning"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="reachable",level="critical"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetServerUnhealthy, eval_time: 24m}
      - alertname: TrivetServerUnhealthy
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, job: t, kind: server, check: digest, level: critical}
            exp_annotations:
              summary: 2 server(s) fail the digest check.
              runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_disk_free_bytes{job="t",instance="s1"}', values: 11x19 9x40}
      - {series: 'trivet_raft_disk_bytes{job="t",instance="s1"}', values: 100x60}
    alert_rule_test:
      - {alertname: TrivetServerDiskLow, eval_time: 29m}
      - alertname: TrivetServerDiskLow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, instance: s1}
            exp_annotations:
              summary: The disk of server s1 is over 90% full.
              runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

  - interval: 1m
    input_series:
      - {series: 'trivet_connections_limit{job="t",instance="s1"}', values: 20000x60}
      - {series: 'trivet_health{job="t",instance="s1",check="capacity"}', values: 0x19 1x40}
    alert_rule_test:
      - {alertname: TrivetConnectionLimit, eval_time: 29m}
      - alertname: TrivetConnectionLimit
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, instance: s1}
            exp_annotations:
              summary: Server s1 is near its limit of 20000 connections (limits.connections, or its open files).
              runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

  - interval: 1m
    input_series:
      - {series: 'trivet_fsm_hash_mismatch_total{job="t",instance="s1"}', values: 1x19 2x40}
    alert_rule_test:
      - {alertname: TrivetStateMismatch, eval_time: 20m}
      - alertname: TrivetStateMismatch
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: t}
            exp_annotations:
              summary: The state of a server differed from the others in the last hour.
              runbook_url: docs/guides/runbook.md#a-server-is-unhealthy

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_term{job="t",instance="s1"}', values: 1x15 2+1x44}
    alert_rule_test:
      - {alertname: TrivetFrequentElections, eval_time: 24m}
      - alertname: TrivetFrequentElections
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: t}
            exp_annotations:
              summary: The servers held more than four elections in 15 minutes.
              runbook_url: docs/guides/runbook.md#the-servers-are-overloaded

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_proposals_refused_total{job="t",instance="s1"}', values: 0 9x18 10+1x40}
    alert_rule_test:
      - {alertname: TrivetWritesRefused, eval_time: 29m}
      - alertname: TrivetWritesRefused
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: t}
            exp_annotations:
              summary: The servers refuse changes because their queues are full.
              runbook_url: docs/guides/runbook.md#the-servers-are-overloaded

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="connected",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="connected",level="warning"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetNodeDown, eval_time: 24m}
      - alertname: TrivetNodeDown
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: node, check: connected, level: critical}
            exp_annotations:
              summary: 2 node(s) are not connected.
              runbook_url: docs/guides/runbook.md#a-node-is-dead-or-partitioned

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="process",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="drained",level="warning"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="sink",level="critical"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetNodeUnhealthy, eval_time: 24m}
      - alertname: TrivetNodeUnhealthy
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: node, check: process, level: critical}
            exp_annotations:
              summary: 2 node process(es) fail the process check.
              runbook_url: docs/guides/runbook.md#a-node-is-unhealthy

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="module",check="instances",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="module",check="rollout",level="warning"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetModuleFailing, eval_time: 24m}
      - alertname: TrivetModuleFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: module, check: instances, level: critical}
            exp_annotations:
              summary: 2 module(s) fail the instances check.
              runbook_url: docs/guides/runbook.md#a-module-or-sink-fails

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="sink",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="sink",level="warning"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetSinkFailing, eval_time: 24m}
      - alertname: TrivetSinkFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: node, check: sink, level: critical}
            exp_annotations:
              summary: Nodes cannot store or export module rows.
              runbook_url: docs/guides/runbook.md#a-module-or-sink-fails

  - interval: 1m
    input_series:
      - {series: 'trivet_node_modules_events_total{job="t",module="m",outcome="processed"}', values: 0+1000x60}
      - {series: 'trivet_node_modules_events_total{job="t",module="m",outcome="filtered"}', values: 0+900000x60}
      - {series: 'trivet_node_modules_events_total{job="t",module="m",outcome="dropped"}', values: 0+5x19 500+500x40}
    alert_rule_test:
      - {alertname: TrivetModuleLosingEvents, eval_time: 34m}
      - alertname: TrivetModuleLosingEvents
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, module: m}
            exp_annotations:
              summary: Module m loses over 1% of its events.
              runbook_url: docs/guides/runbook.md#a-module-loses-events

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="cluster",check="root",level="warning"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="cluster",check="issuer",level="ok"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetCertificateExpiring, eval_time: 34m}
      - alertname: TrivetCertificateExpiring
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: cluster, check: root, level: warning}
            exp_annotations:
              summary: The cluster root needs to be renewed.
              runbook_url: docs/guides/runbook.md#a-certificate-expires

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="certificate",level="critical"}', values: _x20 2x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="cluster",check="root",level="warning"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetCertificateCritical, eval_time: 24m}
      - alertname: TrivetCertificateCritical
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, job: t, kind: node, check: certificate, level: critical}
            exp_annotations:
              summary: The node certificate is invalid or about to expire.
              runbook_url: docs/guides/runbook.md#a-certificate-expires

  - interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x60}
      - {series: 'trivet_findings{job="t",instance="s1",kind="node",check="supervision",level="critical"}', values: _x20 1x40}
      - {series: 'trivet_findings{job="t",instance="s1",kind="server",check="supervision",level="warning"}', values: 1x60}
    alert_rule_test:
      - {alertname: TrivetActorFailing, eval_time: 20m}
      - {alertname: TrivetNodeUnhealthy, eval_time: 30m}
      - alertname: TrivetActorFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: t, kind: node, check: supervision, level: critical}
            exp_annotations:
              summary: An actor of a node keeps failing, is hung or has been set aside. `trivet doctor` names it.
              runbook_url: docs/guides/runbook.md#an-actor-fails-or-hangs

  - name: a partitioned server is ignored
    interval: 1m
    input_series:
      - {series: 'trivet_raft_has_leader{job="t",instance="s1"}', values: 1x20}
      - {series: 'trivet_raft_has_leader{job="t",instance="s2"}', values: 0x20}
      - {series: 'trivet_findings{job="t",instance="s2",kind="node",check="process",level="critical"}', values: 9x20}
    alert_rule_test:
      - {alertname: TrivetNodeUnhealthy, eval_time: 20m}

  - name: no server was ever scraped
    interval: 1m
    alert_rule_test:
      - alertname: TrivetServersAbsent
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus can scrape no trivet server.
              runbook_url: docs/guides/runbook.md#no-server-is-scraped
