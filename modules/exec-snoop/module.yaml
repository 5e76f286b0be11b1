name: exec-snoop
version: 1.0.0
description: Executed programs and failed attempts, with their arguments
observable: true
framing: variable
programs:
  - {name: on_exec}
  - {name: on_result, target: syscalls/sys_exit_execve}
  - {name: on_result, target: syscalls/sys_exit_execveat}
  - {name: on_return, fallbackFor: on_result}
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
  - {name: error, nullIf: 0, description: Such as ENOENT; NULL on success}
  - {name: truncated, description: "The directory, the path or the arguments are incomplete"}
  - {name: directory, description: What a relative path starts from; otherwise empty}
  - {name: path, description: "As passed to the kernel, up to 512 bytes"}
  - {name: arguments_size, hidden: true}
  - {name: arguments, private: true, type: "args[4096]", length: arguments_size, description: "The command line, quoted as for a shell"}
metrics:
  - {name: executions, type: counter, labels: [namespace, workload, error], help: Attempts to execute a program.}
