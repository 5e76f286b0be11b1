
workloads:
  - namespace: shop
    name: web
    routedPorts: [8080]
    pods:
      - name: web-0
        ip: 10.0.0.2
        netns: /run/netns/web
        containers:
          - name: app
            env: {MODE: test}
            ports: [{name: http, port: 8080}, {port: 53, protocol: UDP}]
