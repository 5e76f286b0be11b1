name: node-1
servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
credentials: /identity
stateDir: /data
ownCgroup: true
containerd: {namespaces: [moby]}
# Reachable only from inside the container, for the health check.
admin: 127.0.0.1:7411
modules:
  enabled: true
  allowUnsigned: true
  # The node shares the PID namespace of the engine's machine, which may be your laptop.
  workloadsOnly: true
debug: {enabled: true, allowOperators: true}
