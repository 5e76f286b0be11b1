#!/usr/bin/env bash
# Boots a temporary Debian with systemd and no network, and runs packages.sh in it.
#
# Usage: boot.sh EMPTY_DIR DIST VERSION RELEASE
#
# RELEASE has the directories bin and source of the last release.
set -euo pipefail
[ -n "${UNSHARED:-}" ] || UNSHARED=1 exec unshare --mount bash "$0" "$@"
work=$1 dist=$2 version=$3 release=$4

packages=systemd,iproute2,busybox,rpm
image=${XDG_CACHE_HOME:-$HOME/.cache}/trivet/bookworm-$packages.tar
if [ ! -e "$image" ]; then
  mkdir -p "${image%/*}"
  mmdebstrap --quiet --variant=apt --format=tar --include="$packages" bookworm "$image.tmp"
  mv "$image.tmp" "$image"
fi
mkdir "$work"/{root,cgroups}
tar -xf "$image" -C "$work/root"

# The container gets a cgroup v2 of its own, whatever the host uses.
mount --bind "$(findmnt -fn -t cgroup2 -o TARGET)" "$work/cgroups"
cgroup=$(mktemp -d "$work/cgroups/trivet-release-XXXXXX")
chmod 755 "$cgroup"
trap 'cat "$work/root/test.log" || true; find "$cgroup" -depth -type d -delete' EXIT
(
  echo 0 >"$cgroup/cgroup.procs"
  # Only the units under test may restrict system calls and capabilities.
  SYSTEMD_SECCOMP=0 exec unshare --cgroup --pid --kill-child --mount-proc sh -ec '
    umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; mount -t tmpfs none /run; exec "$@"' sh \
    timeout 20m systemd-nspawn --quiet --boot --directory "$work/root" --register=no --keep-unit --console=passive \
    --private-network --capability=all --bind-ro "$dist:/dist" --bind-ro "$release:/release" --bind-ro "$PWD:/test" \
    -- systemd.run=/test/packages.sh "systemd.setenv=VERSION=$version"
)
test -e "$work/root/passed"
