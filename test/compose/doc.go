// Package compose tests docker-compose.yml and the Dockerfile on a private Docker engine.
//
// It needs no registry. Its Go base image uses the toolchain and the caches of this machine,
// so after "make build" the Dockerfile only has to link the program.
//
// The tests use "docker compose", or else the version that .ci/tool pins. DOCKER_BUILDKIT selects
// the builder.
package compose
