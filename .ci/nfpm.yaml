# Describes the deb and the rpm for .ci/release, which prepares build/ and the environment.
name: trivet
version: ${VERSION}
arch: ${ARCH}
maintainer: The trivet authors
license: Apache-2.0 AND GPL-2.0-only
section: net
description: |-
  Intercept, observe and debug workloads across a cluster
  This package contains the CLI, the server and the node daemon.
  Its eBPF programs are licensed under GPL-2.0, and the rest of trivet under Apache-2.0.
rpm:
  buildhost: localhost
overrides:
  deb: {depends: [passwd]}
  rpm: {depends: [/bin/sh, /usr/sbin/useradd, coreutils]}
scripts:
  postinstall: deploy/packages/postinstall
  preremove: deploy/packages/preremove
  postremove: deploy/packages/postremove
contents:
  - {src: "build/linux_${ARCH}/trivet", dst: /usr/bin/trivet, expand: true}
  # rpm removes only the directories that a package lists.
  - {dst: /etc/trivet, type: dir}
  - {dst: /usr/lib/trivet, type: dir}
  - {dst: /usr/share/doc/trivet, type: dir}
  - {src: deploy/packages/*.yaml, dst: /etc/trivet/, type: config|noreplace}
  - {src: deploy/packages/*.service, dst: /usr/lib/systemd/system/}
  - {src: deploy/packages/reload-node, dst: /usr/lib/trivet/reload-node}
  - {src: build/man/*, dst: /usr/share/man/man1/}
  - {src: build/completions/trivet.bash, dst: /usr/share/bash-completion/completions/trivet}
  - {src: build/completions/trivet.fish, dst: /usr/share/fish/vendor_completions.d/trivet.fish}
  - {src: build/completions/_trivet, dst: /usr/share/zsh/vendor-completions/_trivet, packager: deb}
  - {src: build/completions/_trivet, dst: /usr/share/zsh/site-functions/_trivet, packager: rpm}
  - {src: LICENSE, dst: /usr/share/doc/trivet/copyright}
  - {src: CHANGELOG.md, dst: /usr/share/doc/trivet/CHANGELOG.md}
  - {src: build/THIRD_PARTY_NOTICES, dst: /usr/share/doc/trivet/THIRD_PARTY_NOTICES}
  - {src: deploy/apparmor/trivet, dst: /usr/share/doc/trivet/apparmor-profile}
