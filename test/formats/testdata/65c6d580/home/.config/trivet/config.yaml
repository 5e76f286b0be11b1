contexts:
- credentials: /tmp/trivet-recording/home/.config/trivet/credentials/bndmr2di
  name: prod
  servers:
  - 127.0.0.1:13007
currentContext: prod
