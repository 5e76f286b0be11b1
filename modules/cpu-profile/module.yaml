name: cpu-profile
version: 1.0.0
description: CPU stack samples at 99 Hz
programs:
  - {name: on_sample, attach: perf, hertz: 99}
events: events
columns:
  - {name: when, type: time}
  - {name: pid, type: u32}
  - {name: command, type: "text[16]"}
  - {name: user, type: "userStack[96]", description: "user stack, outermost function first"}
  - {name: kernel, type: "kernelStack[32]", description: "kernel stack, empty in user mode"}
