# Contexts for the cli service: docker compose exec cli trivet status
currentContext: operator
contexts:
  - name: operator
    servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
    credentials: /pki/operators/operator
    namespace: shop
  - name: developer
    servers: ["server-1:7400", "server-2:7400", "server-3:7400"]
    credentials: /pki/clients/developer
    namespace: shop
