#!/usr/bin/env bash
# Regenerates the Go code for all .proto files and removes stale output.
set -euo pipefail
cd "$(dirname "$0")/.."

out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
"$(.ci/tool buf)" generate --output "$out"

find proto -name '*.pb.go' -delete
cp -R "$out/proto" .
