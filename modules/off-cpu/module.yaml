name: off-cpu
version: 1.0.0
description: Long waits of threads, and where in the kernel they waited
observable: true
paramHelp:
  pid: Only this process; 0 for all
  min_duration_ms: Omit waits of fewer milliseconds
  uninterruptible_only: Omit ordinary sleeps, which include those of idle threads
columns:
  - {name: time, description: When the thread ran again}
  - {name: pid}
  - {name: tid}
  - {name: command}
  - {name: cgroup}
  - {name: state, description: "sleeping, uninterruptible (usually I/O), stopped, or runnable (no CPU, or throttled)"}
  - {name: duration}
  - {name: kernel_stack, type: "kernelStack[32]", description: Outermost function first}
metrics:
  - {name: wait_seconds, type: counter, labels: [namespace, workload, state], value: duration, help: Time that threads spent in long waits.}
