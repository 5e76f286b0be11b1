workloads:
- name: web
  namespace: default
  pods:
  - containers:
    - name: web
      pid: 9579
      ports:
      - address: 127.0.0.1
        app: 127.0.0.1:46759
        listen: 127.0.0.1:56759
        port: 46759
    hostNetwork: true
    ip: 127.0.0.1
    name: web-0
  routedPorts:
  - 46759
