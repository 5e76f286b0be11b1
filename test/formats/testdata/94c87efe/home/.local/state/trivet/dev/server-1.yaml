admin: 127.0.0.1:26795
advertise: 127.0.0.1:23915
allowWithoutPolicies: true
credentials: /tmp/trivet-recording/home/.local/state/trivet/dev/servers/server-1
dataDir: /tmp/trivet-recording/home/.local/state/trivet/dev/server-1
listen: 127.0.0.1:23915
modules:
  allowUnsigned: true
name: server-1
peers:
- address: 127.0.0.1:23915
  name: server-1
