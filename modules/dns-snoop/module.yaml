name: dns-snoop
version: 1.0.0
description: DNS queries over UDP, with their retries, responses and timeouts
observable: true
framing: variable
paramHelp:
  pid: Only this process; 0 for all
  port: The port of DNS servers
  responses: Also report responses
  timeout_seconds: Call a query unanswered after this time without a retry, even if its socket is still open
columns:
  - {name: time}
  - {name: pid}
  - {name: command}
  - {name: cgroup}
  - {name: server}
  - {name: id, description: Transaction ID}
  - {name: kind, description: "query, retry, response or unanswered"}
  - {name: type, nullIf: 0, description: Such as AAAA}
  - {name: rcode, nullIf: -1, description: Such as NXDOMAIN; NULL without a response}
  - {name: error, nullIf: 0, description: "Why the query could not be sent, such as EPERM"}
  - {name: answers, nullIf: -1, description: Number of answer records}
  - {name: attempts, nullIf: 0, description: How often the process has sent the question so far}
  - {name: latency, nullIf: 0, description: "From the first attempt until the process read the response; if unanswered, at least how long it waited"}
  - {name: needs_tcp, description: The server set the TC flag}
  - {name: truncated, description: "The name, the type or the addresses are incomplete"}
  - {name: name, description: Without the final dot}
  - {name: addresses_size, hidden: true}
  - {name: addresses, type: "ipList[16]", length: addresses_size, description: Of the A and AAAA records in the answer}
metrics:
  - {name: messages, type: counter, labels: [namespace, workload, kind, rcode], help: "DNS queries, retries, responses and unanswered queries."}
  - name: latency_seconds
    type: histogram
    labels: [namespace, workload, kind]
    value: latency
    buckets: [0.0001, 0.001, 0.005, 0.025, 0.1, 0.5, 1, 2.5, 5, 10]
    help: Time from the first attempt of a DNS query until the process read the response or gave up.
