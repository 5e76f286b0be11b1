# The image has one static program, which is the server, the node and the CLI. Its licenses
# are in /licenses.
# "docker build ." compiles it. This file works with BuildKit, the classic builder and Buildah.
ARG GO_IMAGE=golang:1.27
ARG BASE_IMAGE=scratch

# A new volume inherits the owner of its mount point, so these must exist in the image.
# WORKDIR creates a directory without a shell.
FROM scratch AS mount-points
WORKDIR /mounts/data
WORKDIR /mounts/identity
WORKDIR /mounts/pki/servers/server-1
WORKDIR /mounts/pki/servers/server-2
WORKDIR /mounts/pki/servers/server-3
WORKDIR /mounts/pki/nodes/node-1
WORKDIR /mounts/pki/operators/operator
WORKDIR /mounts/pki/clients/developer

FROM $BASE_IMAGE AS base
COPY --from=mount-points --chown=10001:10001 /mounts /
USER 10001:10001
ENV PATH=/:$PATH
ENTRYPOINT ["/trivet"]

# For "make image" and releases, whose build context is a directory with the compiled program
# and its licenses.
FROM base AS prebuilt
COPY . /

# Go cross-compiles, so this stage needs no emulator. The classic builder sets neither variable.
FROM --platform=${BUILDPLATFORM:-linux} $GO_IMAGE AS compile
ARG TARGETARCH
WORKDIR /src
COPY . .
# The flags are those of the Makefile.
RUN CGO_ENABLED=0 GOARCH=$TARGETARCH GOTOOLCHAIN=auto \
    go build -v -trimpath -gcflags=all=-dwarf=false -ldflags '-s -w' -o /trivet ./cmd/trivet
RUN CGO_ENABLED=0 GOTOOLCHAIN=auto go run -trimpath -gcflags=all=-dwarf=false ./cmd/trivet/internal/licenses /licenses linux

FROM base
COPY --from=compile /trivet /trivet
COPY --from=compile /licenses /licenses
