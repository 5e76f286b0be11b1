workloads:
- name: web
  namespace: default
  pods:
  - containers:
    - name: web
      pid: 9067
      ports:
      - address: 127.0.0.1
        app: 127.0.0.1:41619
        listen: 127.0.0.1:51619
        port: 41619
    hostNetwork: true
    ip: 127.0.0.1
    name: web-0
  routedPorts:
  - 41619
