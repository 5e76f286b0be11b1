admin: 127.0.0.1:20056
advertise: 127.0.0.1:15584
allowWithoutPolicies: true
credentials: /tmp/trivet-recording/home/.local/state/trivet/dev/servers/server-1
dataDir: /tmp/trivet-recording/home/.local/state/trivet/dev/server-1
listen: 127.0.0.1:15584
modules:
  allowUnsigned: true
name: server-1
peers:
- address: 127.0.0.1:15584
  name: server-1
