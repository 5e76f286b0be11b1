name: packet-drop
version: 1.0.0
description: IP packets that the kernel dropped, by reason and address
observable: true
poll: {map: drops, every: 5s}
paramHelp:
  port: Only this source or destination port; 0 for all
columns:
  - {name: cgroup, nullIf: 0, description: "Of the socket; NULL if the packet had none, as when it is forwarded"}
  - {name: netns_id, nullIf: 0, description: The inode of the network namespace}
  - {name: reason, description: "The kernel's, such as NETFILTER_DROP or SOCKET_RCVBUFF; OTHER for a rare one"}
  - {name: protocol, description: "TCP, UDP, ICMP, ICMPV6 or a number"}
  - {name: source_ip}
  - {name: destination_ip}
  - {name: destination_port, nullIf: 0}
  - {name: location, type: "kernelStack[2]", description: The function that dropped the packet}
  - {name: packets, field: value, role: count}
metrics:
  - {name: packets, type: counter, labels: [namespace, workload, reason], help: Dropped IP packets.}
