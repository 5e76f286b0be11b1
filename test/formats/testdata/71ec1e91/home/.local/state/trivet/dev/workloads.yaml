workloads:
- name: web
  namespace: default
  pods:
  - containers:
    - name: web
      pid: 16975
      ports:
      - address: 127.0.0.1
        app: 127.0.0.1:32905
        listen: 127.0.0.1:42905
        port: 32905
    hostNetwork: true
    ip: 127.0.0.1
    name: web-0
  routedPorts:
  - 32905
