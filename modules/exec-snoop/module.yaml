name: exec-snoop
version: 1.0.0
description: Executed programs and their arguments
programs:
  - {name: on_exec, attach: btfTracepoint, target: sched_process_exec}
events: events
columns:
  - {name: when, type: time}
  - {name: pid, type: u32}
  - {name: parent, type: u32, description: parent process ID}
  - {name: user, type: u32, description: user ID}
  - {name: command, type: "text[16]"}
  - {name: path, type: "text[128]"}
  - {name: arguments, type: "text[256]", description: "first 255 bytes of the command line"}
