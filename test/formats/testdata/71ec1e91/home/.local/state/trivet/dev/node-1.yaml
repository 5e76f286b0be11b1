admin: 127.0.0.1:12458
advertise: ""
credentials: /tmp/trivet-recording/home/.local/state/trivet/dev/nodes/node-1
debug:
  allowOperators: true
  enabled: true
drainTimeout: 1h
listen: 127.0.0.1:0
log:
  format: text
  level: info
modules:
  allowUnsigned: true
  enabled: true
  workloadsOnly: true
name: node-1
servers:
- 127.0.0.1:15584
stateDir: /tmp/trivet-recording/home/.local/state/trivet/dev/node-1
steal: proxy
upstream: {}
workloadsFile: /tmp/trivet-recording/home/.local/state/trivet/dev/workloads.yaml
