contexts:
- credentials: /tmp/trivet-recording/home/.config/trivet/credentials/fsyoqhnb
  name: prod
  servers:
  - 127.0.0.1:15584
currentContext: prod
