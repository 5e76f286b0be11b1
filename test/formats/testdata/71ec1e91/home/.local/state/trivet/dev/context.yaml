contexts:
- credentials: /tmp/trivet-recording/home/.local/state/trivet/dev/operators/nobody
  name: dev
  namespace: default
  ownPrograms: true
  servers:
  - 127.0.0.1:15584
- credentials: /tmp/trivet-recording/home/.local/state/trivet/dev/operators/nobody
  name: dev-operator
  namespace: default
  ownPrograms: true
  servers:
  - 127.0.0.1:15584
currentContext: dev
