#!/usr/bin/env bash
# Prints the architecture for "make image": $TRIVET_ARCH, or else that of the nodes that
# kubectl lists, or else that of the Docker engine.
set -euo pipefail

list_node_archs() {
  kubectl get nodes --request-timeout 2s --selector kubernetes.io/os=linux \
    --output 'jsonpath={.items[*].status.nodeInfo.architecture}' 2>/dev/null | tr ' ' '\n' | sort -u | xargs
}

# There may be no kubectl, no cluster or no permission.
arch=${TRIVET_ARCH:-$(list_node_archs || true)}
arch=${arch:-$(docker version --format '{{.Server.Arch}}')}
if [ "$arch" != amd64 ] && [ "$arch" != arm64 ]; then
  echo "cannot build one image for \"$arch\"; set TRIVET_ARCH to amd64 or arm64" >&2
  exit 1
fi
echo "building for linux/$arch; TRIVET_ARCH selects another architecture" >&2
echo "$arch"
