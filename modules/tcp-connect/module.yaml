name: tcp-connect
version: 1.0.0
description: Outbound TCP connections and their handshake latency
programs:
  - {name: on_state, attach: btfTracepoint, target: inet_sock_set_state}
events: events
columns:
  - {name: when, type: time}
  - {name: took, type: duration, description: handshake duration}
  - {name: pid, type: u32}
  - {name: command, type: "text[16]"}
  - {name: from, type: ip}
  - {name: to, type: ip}
  - {name: fromPort, type: u16}
  - {name: toPort, type: u16}
  - {name: ok, type: bool, description: "false if refused or timed out"}
