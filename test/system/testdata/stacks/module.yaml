name: stacks
version: 1.0.0
description: Rows with stacks, for tests
observable: true
programs:
  - {name: on_sample, hertz: 99}
paramHelp:
  pid: Only this process; 0 for all
columns:
  - {name: time}
  - {name: pid}
  - {name: tid}
  - {name: command}
  - {name: cgroup}
  - {name: user_stack, type: "userStack[127]", description: Outermost function first}
  - {name: kernel_stack, type: "kernelStack[64]", description: Empty in user mode}
metrics:
  - {name: samples, type: counter, labels: [namespace, workload], help: CPU samples; 99 are one second.}
