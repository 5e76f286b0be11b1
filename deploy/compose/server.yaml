# Shared by all three servers. The name and advertised address come from the
# environment (TRIVET_SERVER_NAME, TRIVET_SERVER_ADVERTISE).
dataDir: /data
credentials: /identity
listen: ":7400"
# Reachable only from inside the container, for the health check.
admin: 127.0.0.1:7401
peers:
  - {name: server-1, address: "server-1:7400"}
  - {name: server-2, address: "server-2:7400"}
  - {name: server-3, address: "server-3:7400"}
modules: {allowUnsigned: true, deploy: [requests]}
# With true, the node also reads requests inside TLS, by putting probes into the programs of all
# your containers. The shop uses no TLS.
requests: {tls: false}
log: {format: text}
