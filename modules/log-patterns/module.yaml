name: log-patterns
version: 1.0.0
description: Log lines of 64-bit programs, counted by pattern and level
observable: true
paramHelp:
  pid: Only this process; 0 for all
  stderr_only: Omit standard output
# The fields of struct row in logic.c.
columns:
  - {name: time, type: time, description: Of the first line}
  - {name: cgroup, type: u64, role: cgroup}
  - {name: pid, type: u32, role: pid}
  - {name: lines, type: u32, description: The number of such lines within about a second}
  - {name: command, type: "text[16]"}
  - {name: level, type: "text[8]", description: "error, warning, info or debug; empty if the line names none"}
  - {name: pattern, type: "text[256]", private: true, description: "The example, with * for numbers and IDs"}
  - {name: example, type: "text[256]", private: true, description: Up to 255 bytes of the first line}
metrics:
  - {name: lines, type: counter, value: lines, labels: [namespace, workload, level], help: Lines of standard output and standard error.}
