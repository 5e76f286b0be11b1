
name: server-1
dataDir: data
credentials: credentials
listen: :7500
advertise: a.example:7500
peers: [{name: server-1, address: a.example:7500}]
token: "@token"
raftMultiplier: 2
snapshot: {threshold: 100, interval: 1m30s, trailingLogs: 50}
backups: {interval: 6h, retain: 3, dir: backups}
limits: {callsPerSecond: 10, connections: 200}
upstream: {listen: 127.0.0.1:8081, clients: yes, namespaces: [shop], requireToken: true}
tricorder: {postgres: {urlFile: url, caFile: ca.crt}}
applicationAPI: {port: 9980}
modules: {trust: [release.pub], deploy: [requests]}
requests: {tls: true}
nameServers: [10.0.0.53:53]
kubernetes: {namespace: trivet, podAddress: 10.0.0.1, clusterName: prod}
log: {level: debug, format: text}
