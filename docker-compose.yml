# Three servers, a node and a sample application.
#
#   make image TRIVET_ARCH=docker
#   docker compose up -d
#   docker compose run --rm cli status
#
# Works with Docker Compose 2 and docker-compose 1.29. See deploy/README.md.

x-container: &container
  image: ${TRIVET_IMAGE:-trivet:dev}
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 256
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-healthcheck: &healthcheck
  interval: 5s
  timeout: 5s
  retries: 3
  start_period: 30s

x-server: &server
  <<: *container
  command: [server, run, --config, /etc/trivet/server.yaml]
  # Time to transfer leadership and drain connections.
  stop_grace_period: 20s
  depends_on: {pki: {condition: service_completed_successfully}}
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    <<: *healthcheck
    test: [CMD, /trivet, server, check, --admin, "127.0.0.1:7401"]

services:
  # Creates the CA and any missing certificates, then exits. No other service
  # mounts the CA keys or another service's credentials.
  pki:
    <<: *container
    command:
      - ca
      - init
      - --skip-existing
      - --dir=/pki
      - --cluster=compose
      - --server-name=server-1
      - --server-name=server-2
      - --server-name=server-3
      - --node-name=node-1
      - --operator-name=operator
      - --client-name=developer
    restart: "no"
    network_mode: none
    security_opt: ["no-new-privileges:true"]
    volumes:
      - ca:/pki
      - server-1-identity:/pki/servers/server-1
      - server-2-identity:/pki/servers/server-2
      - server-3-identity:/pki/servers/server-3
      - node-1-identity:/pki/nodes/node-1
      - operator-identity:/pki/operators/operator
      - developer-identity:/pki/clients/developer

  server-1:
    <<: *server
    environment: {TRIVET_SERVER_NAME: server-1, TRIVET_SERVER_ADVERTISE: "server-1:7400", GOMEMLIMIT: 400MiB}
    volumes: [server-1-identity:/identity, server-1-data:/data, "./deploy/compose/server.yaml:/etc/trivet/server.yaml:ro"]
    ports: ["127.0.0.1:${TRIVET_PORT_1:-7421}:7400"]
  server-2:
    <<: *server
    environment: {TRIVET_SERVER_NAME: server-2, TRIVET_SERVER_ADVERTISE: "server-2:7400", GOMEMLIMIT: 400MiB}
    volumes: [server-2-identity:/identity, server-2-data:/data, "./deploy/compose/server.yaml:/etc/trivet/server.yaml:ro"]
    ports: ["127.0.0.1:${TRIVET_PORT_2:-7422}:7400"]
  server-3:
    <<: *server
    environment: {TRIVET_SERVER_NAME: server-3, TRIVET_SERVER_ADVERTISE: "server-3:7400", GOMEMLIMIT: 400MiB}
    volumes: [server-3-identity:/identity, server-3-data:/data, "./deploy/compose/server.yaml:/etc/trivet/server.yaml:ro"]
    ports: ["127.0.0.1:${TRIVET_PORT_3:-7423}:7400"]

  # Finds the sample's network namespace through PID 1 of sample-pod.
  node:
    <<: *container
    command: [node, run, --config, /etc/trivet/node.yaml]
    user: "0:0"
    # SYS_ADMIN enters the network namespace and loads the eBPF program; NET_ADMIN
    # attaches it. SYS_PTRACE and DAC_OVERRIDE open another user's /proc files.
    # SETUID, SETGID and KILL confine and stop workers if modules are enabled.
    cap_add: [SYS_ADMIN, NET_ADMIN, SYS_PTRACE, DAC_OVERRIDE, SETUID, SETGID, KILL]
    # Docker's AppArmor profile blocks access to other containers' processes.
    security_opt: ["apparmor:unconfined", "no-new-privileges:true"]
    pid: "service:sample-pod"
    stop_grace_period: 20s
    depends_on:
      pki: {condition: service_completed_successfully}
      sample-pod: {condition: service_started}
    healthcheck:
      <<: *healthcheck
      test: [CMD, /trivet, server, check, --admin, "127.0.0.1:7411"]
    volumes:
      - node-1-identity:/identity
      - node-1-data:/data
      - ./deploy/compose/node.yaml:/etc/trivet/node.yaml:ro
      - ./deploy/compose/workloads.yaml:/etc/trivet/workloads.yaml:ro
    # Used only if the node falls back to the proxy backend.
    ports: ["127.0.0.1:${TRIVET_PROXY_PORT:-7481}:8080"]

  # Owns the sample's namespaces, like the pause container of a Kubernetes pod.
  # If the sample owned them, stopping it would kill the node, and Docker would
  # give up restarting the node as soon as it found the sample not running.
  sample-pod:
    <<: *container
    command: [pause]
    security_opt: ["no-new-privileges:true"]
    ports: ["127.0.0.1:${TRIVET_SAMPLE_PORT:-7480}:8080"]
    networks: {default: {ipv4_address: 172.31.77.80}}

  # No health check: an intercept would send it to the developer.
  sample:
    <<: *container
    command: [sample, --listen, "0.0.0.0:8080"]
    security_opt: ["no-new-privileges:true"]
    network_mode: "service:sample-pod"
    pid: "service:sample-pod"
    depends_on: {sample-pod: {condition: service_started}}

  # Usage: docker compose run --rm cli status
  cli:
    <<: *container
    profiles: [cli]
    command: [status]
    restart: "no"
    environment: {TRIVET_CONFIG: /etc/trivet/context.yaml}
    volumes:
      - operator-identity:/pki/operators/operator
      - developer-identity:/pki/clients/developer
      - ./deploy/compose/context.yaml:/etc/trivet/context.yaml:ro

networks:
  default:
    # Fixed because deploy/compose/workloads.yaml contains the sample's address.
    ipam: {config: [{subnet: 172.31.77.0/24}]}

volumes:
  ca: {}
  server-1-identity: {}
  server-2-identity: {}
  server-3-identity: {}
  node-1-identity: {}
  operator-identity: {}
  developer-identity: {}
  server-1-data: {}
  server-2-data: {}
  server-3-data: {}
  node-1-data: {}
