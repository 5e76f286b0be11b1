# The node shares the PID namespace of sample-pod, so PID 1 identifies the
# sample's network namespace.
workloads:
  - namespace: default
    name: sample
    kind: Deployment
    pods:
      - name: sample-0
        ip: 172.31.77.80
        pid: 1
        containers:
          - name: app
            env: {SAMPLE_GREETING: hello from Docker Compose}
            ports:
              # Only the proxy backend uses listen and app.
              - name: http
                port: 8080
                listen: 0.0.0.0:8080
                app: 172.31.77.80:8080
