name: dns-snoop
version: 1.0.0
description: DNS queries over UDP and their responses
observable: true
paramHelp:
  pid: Only this process; 0 for all
  port: The port of DNS servers
  responses: Also report responses
columns:
  - {name: time}
  - {name: pid}
  - {name: command}
  - {name: cgroup}
  - {name: server}
  - {name: id, description: Transaction ID}
  - {name: kind, description: query or response}
  - {name: type, nullIf: 0, description: Such as AAAA}
  - {name: rcode, nullIf: -1, description: Such as NXDOMAIN; NULL for a query}
  - {name: answers, nullIf: -1, description: Number of answer records}
  - {name: latency, nullIf: 0, description: From sending the query until the process read the response}
  - {name: needs_tcp, description: The server set the TC flag}
  - {name: truncated, description: The name or type is incomplete}
  - {name: name, description: Without the final dot}
metrics:
  - {name: messages, type: counter, labels: [namespace, workload, kind, rcode], help: DNS queries and responses.}
  - name: latency_seconds
    type: histogram
    labels: [namespace, workload]
    value: latency
    buckets: [0.0001, 0.001, 0.005, 0.025, 0.1, 0.5, 1, 5]
    help: Time until a process read the response to its DNS query.
