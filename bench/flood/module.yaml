name: flood
version: 1.0.0
description: Benchmark that overloads the event pipeline
programs:
  - {name: flood, attach: btfTracepoint, target: sched_process_exec}
events: events
budget: {cpu: 1000} # saturates CPUs on purpose
columns:
  - {name: when, type: time}
  - {name: pid, type: u32}
  - {name: user, type: u32}
  - {name: command, type: "text[16]"}
  - {name: to, type: u32}
  - {name: port, type: u32}
  - {name: bytes, type: u64}
