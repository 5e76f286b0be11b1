name: node-1
servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
credentials: /identity
stateDir: /data
workloadsFile: /etc/trivet/workloads.yaml
# Reachable only from inside the container, for the health check.
admin: 127.0.0.1:7411
# Use the best backend that the kernel supports.
steal: auto
log: {level: info, format: json}
