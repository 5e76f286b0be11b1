name: oom-kill
version: 1.0.0
description: Processes killed for lack of memory
observable: true
columns:
  - {name: time}
  - {name: pid, description: The victim}
  - {name: command}
  - {name: cgroup}
  - {name: rss, unit: bytes, nullIf: 0, description: The kernel's estimate of the victim's resident memory}
  - {name: memory_limit, unit: bytes, nullIf: 0, description: Of the victim's own cgroup; NULL if it has none}
  - {name: oom_score_adj}
  - {name: trigger_pid, private: true, description: The process that needed memory}
  - {name: trigger_command, private: true}
metrics:
  - {name: kills, type: counter, labels: [namespace, workload, container], help: Processes killed by the OOM killer.}
