# Configuration of trivet-node.service. docs/reference/configuration.md describes
# every key. All users can read this file, so give a token as @FILE.

# The service can write only below /var/lib/trivet-node.
stateDir: /var/lib/trivet-node/state
credentials: /var/lib/trivet-node/credentials
workloadsFile: /etc/trivet/workloads.yaml

# The name in the node's certificate.
#name: node-1
#servers: ["192.0.2.1:7400", "192.0.2.2:7400", "192.0.2.3:7400"]

# Discovers the containers of containerd and Docker.
#containerd: {}

#modules: {enabled: true, trust: [/etc/trivet/release.pub]}
#debug: {enabled: true}
