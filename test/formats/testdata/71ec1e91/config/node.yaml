
name: node-1
labels: {zone: a}
servers: [a.example:7500]
credentials: credentials
serviceAccount: {tokenFile: /token, caFile: /ca.crt}
stateDir: state
workloadsFile: workloads.yaml
containerd: {namespaces: [moby], hostNetwork: true}
steal: proxy
upstream: {agentPort: 9900, namespaces: [shop]}
modules:
  enabled: true
  trust: [release.pub]
  maxCPUPercent: 5
  retention: {age: 2h, sizeMiB: 64}
  postgres: {urlFile: url}
  prometheus: {enabled: true, maxSeries: 100}
debug: {enabled: true, kubeconfig: {caCertificate: ca.crt, caKey: ca.key, lifetime: 10m, allow: [ops]}}
drainTimeout: 5m
