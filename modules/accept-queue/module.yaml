name: accept-queue
version: 1.0.0
description: TCP listeners whose connections wait to be accepted, or are dropped
observable: true
programs:
  - {name: on_file, every: 2}
paramHelp:
  port: Only this local port; 0 for all
columns:
  - {name: time}
  - {name: pid, description: One of the processes that have the socket}
  - {name: command}
  - {name: cgroup, description: Of the socket}
  - {name: local_ip}
  - {name: local_port}
  - {name: queued, description: Connections that wait for accept now}
  - {name: backlog, description: The limit of the queue; it holds one more}
  - {name: dropped, description: SYNs and ACKs that the listener has dropped since its previous row}
metrics:
  - {name: drops, type: counter, labels: [namespace, workload], value: dropped, help: "Packets that listeners dropped, usually because the accept queue was full."}
