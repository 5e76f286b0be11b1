# Contexts for the cli service: docker compose run --rm cli status
currentContext: operator
contexts:
  - name: operator
    servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
    credentials: /pki/operators/operator
  - name: developer
    servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
    credentials: /pki/clients/developer
    namespace: default
