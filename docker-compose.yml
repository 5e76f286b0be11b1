# Three servers, a node, and a small shop under load. Needs Compose 2.20. See deploy/README.md.
#
#   docker compose up
#   docker compose exec cli trivet top

x-container: &container
  image: ${TRIVET_IMAGE:-trivet:dev}
  pull_policy: never # the service pki builds it
  depends_on: {pki: {condition: service_completed_successfully}}
  attach: false # "docker compose logs" shows what "up" leaves out
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 2g
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-healthcheck: &healthcheck
  test: [CMD, trivet, server, --config, /etc/trivet/server.yaml, --check, ready]
  interval: 10s
  start_period: 5m

x-server: &server
  <<: *container
  command: server --config /etc/trivet/server.yaml
  healthcheck: *healthcheck
  stop_grace_period: 20s # to transfer leadership and drain connections

x-shop: &shop
  <<: *container
  labels: {trivet/namespace: shop, trivet/port.http: "8080"}

x-config: &config ./deploy/compose:/etc/trivet:ro

x-client: &client
  <<: *container
  attach: true
  environment: {TRIVET_CONFIG: /data/context.yaml, HOME: /data, TMPDIR: /data, USER: developer}
  working_dir: /data
  volumes:
    - cli-data:/data
    - ./deploy/compose/context.yaml:/data/context.yaml:ro
    - operator-identity:/pki/operators/operator
    - developer-identity:/pki/clients/developer

services:
  # Creates the CA and any missing certificates, then exits. No other service has the CA's keys.
  pki:
    <<: *container
    build: {context: ., args: [GO_IMAGE, BASE_IMAGE]}
    command: >
      admin ca init compose --dir /pki
      server/server-1 server/server-2 server/server-3 node/node-1 operator/operator client/developer
    depends_on: {}
    restart: "no"
    network_mode: none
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
    environment: {TRIVET_SERVER_NAME: server-1, TRIVET_SERVER_ADVERTISE: "server-1:7400"}
    volumes: [*config, server-1-identity:/identity, server-1-data:/data]
    ports: ["127.0.0.1:${TRIVET_PORT_1:-7421}:7400"]
  server-2:
    <<: *server
    environment: {TRIVET_SERVER_NAME: server-2, TRIVET_SERVER_ADVERTISE: "server-2:7400"}
    volumes: [*config, server-2-identity:/identity, server-2-data:/data]
    ports: ["127.0.0.1:${TRIVET_PORT_2:-7422}:7400"]
  server-3:
    <<: *server
    environment: {TRIVET_SERVER_NAME: server-3, TRIVET_SERVER_ADVERTISE: "server-3:7400"}
    volumes: [*config, server-3-identity:/identity, server-3-data:/data]
    ports: ["127.0.0.1:${TRIVET_PORT_3:-7423}:7400"]

  # Discovers this project's containers. Its privileges amount to root on the engine's machine;
  # deploy/helm/trivet/templates/node.yaml gives the reason for each.
  node-1:
    <<: *container
    command: node --config /etc/trivet/node.yaml
    environment: {TRIVET_NODE_CONTAINERD_COMPOSE_PROJECT: "${COMPOSE_PROJECT_NAME:?}"}
    user: "0:0"
    pid: host
    cap_add: [SYS_ADMIN, NET_ADMIN, NET_BIND_SERVICE, SYS_PTRACE, DAC_OVERRIDE, DAC_READ_SEARCH, NET_RAW, SETUID, SETGID, KILL, LEASE, SYSLOG]
    security_opt: ["no-new-privileges:true", "apparmor:unconfined", "seccomp:unconfined", "label:disable"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, trivet, node, --config, /etc/trivet/node.yaml, --check, ready]
    stop_grace_period: 20s
    tmpfs: [/tmp]
    volumes:
      - *config
      - node-1-identity:/identity
      - node-1-data:/data
      - node-1-run:/run/trivet
      - /var/run/docker.sock:/run/docker.sock
      - /sys/fs/cgroup:/sys/fs/cgroup:ro

  # The shop: load -> frontend -> checkout -> inventory.
  load:
    <<: *container
    command: sample load
    labels: {trivet/namespace: shop}
    depends_on: [frontend, checkout, inventory]
  frontend:
    <<: *shop
    command: sample frontend
    ports: ["127.0.0.1:${TRIVET_SHOP_PORT:-7480}:8080"]
  checkout:
    <<: *shop
    command: sample checkout
  inventory:
    <<: *shop
    command: sample inventory

  # Lets developers work in the namespace shop, then exits.
  grant:
    <<: *client
    command: admin policy set developers --namespaces shop --allow steal,copy,replace,connect,env,files,observe --timeout 5m
    depends_on: [server-1, server-2, server-3]
    restart: "no"

  # Stands in for your laptop. It prints what to try, and serves the console.
  cli:
    <<: *client
    command: welcome --port ${TRIVET_CONSOLE_PORT:-7500} --shop http://127.0.0.1:${TRIVET_SHOP_PORT:-7480}
    init: true
    # For the namespaces of "trivet run".
    devices: [/dev/net/tun]
    security_opt: ["no-new-privileges:true", "apparmor:unconfined", "seccomp:unconfined"]
    depends_on:
      grant: {condition: service_completed_successfully}
      node-1: {condition: service_healthy}
    ports: ["127.0.0.1:${TRIVET_CONSOLE_PORT:-7500}:${TRIVET_CONSOLE_PORT:-7500}"]

volumes:
  ca:
  server-1-identity:
  server-2-identity:
  server-3-identity:
  node-1-identity:
  operator-identity:
  developer-identity:
  server-1-data:
  server-2-data:
  server-3-data:
  node-1-data:
  node-1-run:
  cli-data:
