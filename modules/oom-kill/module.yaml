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
  - {name: memory_limit, unit: bytes, nullIf: 0, description: The limit on the victim that has the least room left; NULL if there is none}
  - {name: memory_usage, private: true, unit: bytes, nullIf: 0, description: Of the cgroup with that limit; far below it if the machine ran out}
  - {name: limit_level, nullIf: -1, description: "0 if that is the victim's own cgroup, 1 for its parent, and so on"}
  - {name: oom_score_adj}
  - {name: trigger_pid, private: true, description: The process that needed memory}
  - {name: trigger_command, private: true}
metrics:
  - {name: kills, type: counter, labels: [namespace, workload, container], help: Processes killed by the OOM killer.}
