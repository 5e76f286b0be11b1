#!/usr/bin/env bash
# Prepares and runs TestVSCode.
#
#   editor.sh install          install code-server, Delve and Playwright, if they are missing
#   editor.sh check            print what is missing, and fail
#   editor.sh run TRIVET DIR   run the steps with that binary, and keep a screenshot in DIR
set -euo pipefail

here=$(dirname "$(realpath "$0")")
code_server=code-server=4.114.0 delve=delve=1.26.0 playwright=playwright-core@1.66.1
version=$(echo $code_server $delve $playwright | sha256sum | cut -c-8)
tools=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/tools/editor-$version

install_tools() {
  [ ! -e "$tools/.complete" ] || return 0
  rm -rf "$tools"
  micromamba create -y -q -p "$tools" --override-channels -c conda-forge $code_server
  micromamba install -y -q -p "$tools" --no-deps --override-channels -c conda-forge $delve
  # On a busy machine, code-server needs more than the 10 s that it allows itself to start.
  sed -i 's/timeoutInterval = 10000/timeoutInterval = 300000/' "$tools/share/code-server/out/node/wrapper.js"
  npm install --prefix "$tools/playwright" --ignore-scripts --no-audit --no-fund --silent $playwright
  touch "$tools/.complete"
}

check() {
  for file in "$tools/.complete" /usr/lib/python3/dist-packages/debugpy; do
    [ -e "$file" ] || { echo "$file is missing; run 'TRIVET_PROOF=1 make deps'" >&2; exit 1; }
  done
}

# isolated runs in namespaces that have no route out, and whose processes end with it.
isolated() {
  local trivet=$1 artifacts=$2 home=/mnt/home uid=4242 status=0
  ip link set lo up
  mount -t tmpfs -o mode=755 tmpfs /dev/net
  mknod -m 666 /dev/net/tun c 10 200
  # The originals may be in a directory that only root can enter.
  mount -t tmpfs tmpfs /mnt
  # Go's cache outlives the test, because filling it takes a minute.
  install -d -o $uid "$tools/go-cache"
  mount --bind --mkdir "$tools" /mnt/tools
  mount --bind --mkdir -o ro "$(go env GOROOT)" /mnt/go
  install -D "$trivet" /mnt/bin/trivet
  cp -r "$here/testdata" $home
  cp "$here/../../docs/guides/ide.md" $home
  (cd "$here" && ../../editors/vscode/pack.sh 0.1.0 $home/trivet.vsix)
  chown -R $uid:$uid $home
  mkdir -m 1777 /mnt/tmp
  # The editor looks up its user.
  { cat /etc/passwd; echo "ann:x:$uid:$uid::$home:/bin/sh"; } >/mnt/passwd
  mount --bind /mnt/passwd /etc/passwd

  # conda's Node looks for OpenSSL's settings where it was installed, and fails if it may not look.
  mount --bind --mkdir "$artifacts" /mnt/artifacts
  mount -t tmpfs -o mode=755 tmpfs "${HOME:-/root}"
  setpriv --reuid $uid --regid $uid --clear-groups env -i -C $home HOME=$home SHELL=/bin/sh TMPDIR=/mnt/tmp \
    PATH=/mnt/bin:/mnt/tools/bin:/mnt/go/bin:/usr/bin:/bin NODE_PATH=/mnt/tools/playwright/node_modules \
    GOCACHE=/mnt/tools/go-cache GOPROXY=off GOTOOLCHAIN=local CGO_ENABLED=0 node steps.js || status=$?
  cp $home/*.png /mnt/artifacts || true
  return $status
}

case ${1:-} in
  install) install_tools ;;
  check) check ;;
  run) exec unshare --net --pid --mount-proc --kill-child bash "$0" isolated "${@:2}" ;;
  isolated) isolated "${@:2}" ;;
  *) echo "usage: $0 install|check|run TRIVET DIR" >&2; exit 2 ;;
esac
