# Runs the same targets as .ci/run. This workflow passes actionlint, but has not yet run on a forge.
name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # "make check" compares with the last release
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      # Without micromamba, "make check" would compile its linters.
      - uses: mamba-org/setup-micromamba@v2
      - run: make check
      - run: make test

  privileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # "make deps" is written for Debian 12. The tests load eBPF programs, and start containers and Kubernetes.
    container:
      image: golang:1.27-bookworm
      options: --privileged --pid host --cgroupns host
      volumes:
        - /tmp # the tests' container engines cannot keep their data on an overlay
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades build the released commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The container shares Ubuntu's kernel, which denies ordinary users the namespaces that "trivet run" needs.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: make deps
      - run: make test-e2e

  # This is not part of "make check", because it needs the network, and can fail without any change.
  vulnerabilities:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26" # with the latest patches of the standard library
          check-latest: true
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.8.0 ./cmd/trivet ./client/...
