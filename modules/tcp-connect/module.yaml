name: tcp-connect
version: 1.0.0
description: Outbound TCP handshakes, with their latency and result
observable: true
programs:
  - {name: on_state}
  - {name: on_result, target: syscalls/sys_exit_connect}
  - {name: on_return, fallbackFor: on_result}
paramHelp:
  port: Only this remote port; 0 for all
  min_latency_us: Omit handshakes that took fewer microseconds
  failed_only: Omit successful handshakes
columns:
  - {name: time}
  - {name: pid}
  - {name: command}
  - {name: cgroup, description: Of the socket}
  - {name: local_ip}
  - {name: local_port, nullIf: 0, description: NULL if the socket got none}
  - {name: remote_ip, role: peerAddress}
  - {name: remote_port, role: peerPort}
  - {name: latency, nullIf: 0, description: From the first SYN until the handshake succeeded or failed; NULL if none started}
  - {name: retransmits, description: How often the SYN was repeated}
  - {name: error, nullIf: 0, description: NULL on success; ECANCELED if the process gave up}
metrics:
  - {name: connects, type: counter, labels: [namespace, workload, error], help: Outbound TCP handshakes.}
  - name: handshake_seconds
    type: histogram
    labels: [namespace, workload]
    value: latency
    buckets: [0.0001, 0.001, 0.005, 0.025, 0.1, 0.5, 1, 5]
    help: Duration of outbound TCP handshakes.
