name: requests
version: 1.0.0
description: HTTP, gRPC, SQL, Redis and DNS requests of clients and servers
observable: true
decoder: requests
programs:
  # Linux 6.3 added these two tracepoints. Unlike sys_exit, they cost other calls nothing.
  - {name: on_transfer, target: sock_send_length}
  - {name: on_transfer, target: sock_recv_length}
  - {name: on_return, fallbackFor: on_transfer}
  - {name: on_splice}
  - {name: on_state}
  - {name: on_destroy}
  # The uprobes need the parameter tls.
  # A file gets its probes in this order. Those that see a session start come last, because
  # they promise that nothing of it is missed.
  - {name: on_ssl_read, binary: "libssl,*", target: SSL_read}
  - {name: on_ssl_read_ex, binary: "libssl,*", target: SSL_read_ex}
  - {name: on_ssl_write, binary: "libssl,*", target: SSL_write}
  - {name: on_ssl_write_ex, binary: "libssl,*", target: SSL_write_ex}
  - {name: on_ssl_call, binary: "libssl,*", target: SSL_read}
  - {name: on_ssl_call, binary: "libssl,*", target: SSL_read_ex}
  - {name: on_ssl_call, binary: "libssl,*", target: SSL_write}
  - {name: on_ssl_call, binary: "libssl,*", target: SSL_write_ex}
  - {name: on_ssl_new, binary: "libssl,*", target: SSL_new}
  - {name: on_go_read, binary: "*", target: crypto/tls.(*Conn).Read}
  - {name: on_go_write, binary: "*", target: crypto/tls.(*Conn).Write}
  - {name: on_go_handshake, binary: "*", target: crypto/tls.(*Conn).clientHandshake}
  - {name: on_go_handshake, binary: "*", target: crypto/tls.(*Conn).serverHandshake}
paramHelp:
  pid: Only this process; 0 for all
  dns_port: The port of DNS servers
  tls: Read requests inside TLS with uprobes, which trusts the pods of the node
events: events
columns:
  - {name: time, type: time, description: "When the request was sent or, at a server, reached the socket"}
  - {name: pid, type: u32, role: pid}
  - {name: command, type: "text[16]"}
  - {name: cgroup, type: u64, role: cgroup}
  - {name: side, type: "text[8]", description: client or server}
  - {name: protocol, type: "text[16]", description: "http, http2, grpc, fastcgi, postgres, mysql, redis or dns; tcp for a connect that failed or was slow; tls or unknown for a turn of any other protocol"}
  - {name: tls, type: bool, description: The request was read inside TLS}
  - {name: operation, type: "text[256]", description: "Such as GET, SELECT, HGET, AAAA, connect or a gRPC method"}
  - {name: route, type: "text[1024]", description: "The path with IDs collapsed and without the query, the DNS name, or 'without BLOCK' for such an XREAD"}
  - {name: statement, type: "text[4096]", description: SQL without literals and comments}
  - {name: status, type: "text[64]", description: "Such as 200, UNAVAILABLE, 23505, NXDOMAIN or ECONNREFUSED; for undecoded traffic, the reason"}
  - {name: http_status, type: u16, description: The status of an HTTP or FastCGI response as a number}
  - {name: outcome, type: "text[16]", description: "ok, error, unanswered, unknown (a response whose status or end was not read) or undecoded"}
  - {name: latency, type: duration, description: "Until the response's last byte was written or read, or the request was given up; includes queued"}
  - {name: queued, type: duration, description: "How long the request, or at a client the response, lay in the socket before the process read it"}
  - {name: request_bytes, type: u64, unit: bytes}
  - {name: response_bytes, type: u64, unit: bytes}
  - {name: trace_id, type: "text[32]", description: From the traceparent or B3 headers}
  - {name: peer_address, type: ip, description: The other end as the process sees it}
  - {name: peer_port, type: u16}
  - {name: peer_host, type: "text[256]", description: "The host name by which a client addressed its server, if that is known"}
  - {name: weight, type: u32, role: count, description: "The number of requests that the row stands for: 1, or more while the node samples and for similar turns"}
metrics:
  - name: requests
    type: counter
    labels: [namespace, workload, side, protocol, outcome]
    help: Requests by outcome. The outcome undecoded counts reports of traffic instead.
  - name: latency_seconds
    type: histogram
    labels: [namespace, workload, side, protocol]
    value: latency
    buckets: [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10]
    help: Time from the first byte of a request to the last byte of its response.
tables:
  - name: waiting
    description: Every 2 s, the requests that have been waiting for a response for at least 1 s
    columns:
      - {name: time, type: time, description: When the requests were waiting}
      - {name: pid, type: u32, role: pid}
      - {name: command, type: "text[16]"}
      - {name: cgroup, type: u64, role: cgroup}
      - {name: side, type: "text[8]", description: "client, or server if the process has read the request"}
      - {name: protocol, type: "text[16]"}
      - {name: tls, type: bool}
      - {name: operation, type: "text[256]"}
      - {name: route, type: "text[1024]"}
      - {name: statement, type: "text[4096]"}
      - {name: peer_address, type: ip}
      - {name: peer_port, type: u16, description: 0 at a server}
      - {name: peer_host, type: "text[256]"}
      - {name: waited, type: duration, description: "How long the oldest of the requests has waited. The others have waited at least half as long"}
      - {name: weight, type: u32, role: count, description: The number of requests}
