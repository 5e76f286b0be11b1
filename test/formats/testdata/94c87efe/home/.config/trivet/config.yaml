contexts:
- credentials: /tmp/trivet-recording/home/.config/trivet/credentials/r3afdqrt
  name: prod
  servers:
  - 127.0.0.1:23915
currentContext: prod
