name: block-latency
version: 1.0.0
description: Histograms of the time that disks take for a request
observable: true
poll: {map: latencies, every: 5s}
paramHelp:
  disk: Only this disk, such as nvme0n1; empty for all
  per_process: Keep histograms for each process instead of each cgroup
  stall_seconds: Count a request as stalled once it has taken this long
columns:
  - {name: pid, description: The submitting process; NULL for the kernel}
  - {name: command}
  - {name: cgroup, nullIf: 0}
  - {name: disk}
  - {name: operation, description: "read, write, flush, discard or other"}
  - {name: outcome, description: "ok, error, timeout, no_space or unsupported; stalled for a request that has not completed yet"}
  - {name: slots, histogram: log2, unit: ns}
metrics:
  - {name: request_seconds, type: histogram, labels: [disk, operation, outcome], help: Time that disks took for a request.}
  - {name: requests, type: counter, labels: [namespace, workload, operation, outcome], help: "Block requests, by issuer."}
