name: open-snoop
version: 1.0.0
description: Opened files and failed attempts
observable: true
framing: variable
paramHelp:
  pid: Only this process; 0 for all
  uid: Only this real user ID; -1 for all
  failed_only: Omit successful calls
columns:
  - {name: time}
  - {name: pid}
  - {name: command}
  - {name: uid}
  - {name: cgroup}
  - {name: syscall, description: "open, creat, openat or openat2"}
  - {name: fd, nullIf: -1, description: NULL on failure}
  - {name: error, nullIf: 0, description: Such as ENOENT; NULL on success}
  - {name: flags, description: The O_* bits of the node's architecture}
  - {name: mode, description: Permission bits requested for a new file}
  - {name: dirfd, nullIf: -100, description: The descriptor that a relative path starts from; NULL for the working directory}
  - {name: truncated, description: An argument was unreadable or too long}
  - {name: directory, description: What a relative path starts from; otherwise empty}
  - {name: path, description: As passed to the kernel}
metrics:
  - {name: opens, type: counter, labels: [namespace, workload, error], help: Attempts to open a file.}
