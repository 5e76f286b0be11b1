name: tcp-retransmit
version: 1.0.0
description: Retransmitted TCP data, SYNs and SYN-ACKs
observable: true
paramHelp:
  port: Only this local or remote port; 0 for all
columns:
  - {name: time}
  - {name: pid, description: The caller of connect or listen; NULL if the call preceded the module}
  - {name: command}
  - {name: cgroup, description: Of the socket}
  - {name: local_ip}
  - {name: local_port}
  - {name: remote_ip, role: peerAddress}
  - {name: remote_port, role: peerPort}
  - {name: state, description: SYN_SENT for a SYN and SYN_RECV for a SYN-ACK}
  - {name: bytes, unit: bytes, description: "The payload, which may span several segments"}
metrics:
  - {name: retransmits, type: counter, labels: [namespace, workload, state], help: TCP retransmissions.}
