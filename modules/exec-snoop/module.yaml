name: exec-snoop
version: 1.0.0
description: Executed programs and their arguments
observable: true
framing: variable
paramHelp:
  uid: Only this real user ID; -1 for all
  max_arguments: Bytes of the command line to record, at most 4096
columns:
  - {name: time}
  - {name: pid}
  - {name: ppid, description: Parent process}
  - {name: uid}
  - {name: command}
  - {name: cgroup}
  - {name: truncated, description: The path or the arguments are incomplete}
  - {name: path, description: "As passed to the kernel, up to 512 bytes"}
  - {name: arguments_size, hidden: true}
  - {name: arguments, private: true, type: "args[4096]", length: arguments_size, description: The command line}
metrics:
  - {name: executions, type: counter, labels: [namespace, workload], help: Programs executed.}
