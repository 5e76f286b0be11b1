name: signal-snoop
version: 1.0.0
description: Signals from processes and from the kernel
observable: true
programs:
  - {name: on_signal}
  - {name: on_result, target: syscalls/sys_exit_kill}
  - {name: on_result, target: syscalls/sys_exit_tkill}
  - {name: on_result, target: syscalls/sys_exit_tgkill}
  - {name: on_result, target: syscalls/sys_exit_rt_sigqueueinfo}
  - {name: on_result, target: syscalls/sys_exit_pidfd_send_signal}
  - {name: on_return, fallbackFor: on_result}
paramHelp:
  pid: Only signals to this process; 0 for all
  signal: Only this signal number; 0 for all
  include_noise: Also report SIGURG and SIGPROF, which Go and profilers send constantly
columns:
  - {name: time}
  - {name: pid, description: "The target, or the sender if the call failed"}
  - {name: tid, nullIf: 0, description: NULL if the signal is for the whole process}
  - {name: command}
  - {name: cgroup}
  - {name: signal, description: Such as SIGTERM; a number for real-time signals}
  - {name: code, description: "si_code: 0 for kill, -6 for tgkill, positive for the kernel"}
  - {name: outcome, description: "queued, ignored, already_pending, queue_full, queued_without_info or failed"}
  - {name: error, nullIf: 0, description: "Why the call failed: EPERM, EACCES or ESRCH"}
  - {name: requested_pid, nullIf: 0, description: "The target of a failed call, in the sender's PID namespace"}
  - {name: sender_pid, private: true, nullIf: 0, description: NULL for the kernel}
  - {name: sender_command, private: true}
metrics:
  - {name: signals, type: counter, labels: [namespace, workload, signal, outcome], help: "Signals, by target."}
