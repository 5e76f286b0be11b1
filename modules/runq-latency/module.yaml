name: runq-latency
version: 1.0.0
description: Histograms of the time that threads wait for a CPU
observable: true
poll: {map: latencies, every: 5s}
paramHelp:
  pid: Only this process; 0 for all
  per_process: Keep a histogram for each process instead of each cgroup
columns:
  - {name: pid, description: The waiting process}
  - {name: command}
  - {name: cgroup}
  - {name: slots, histogram: log2, unit: ns}
metrics:
  - {name: wait_seconds, type: histogram, labels: [namespace, workload], help: Time that runnable threads waited for a CPU.}
