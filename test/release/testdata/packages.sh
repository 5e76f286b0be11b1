#!/bin/bash
# Installs, uses, upgrades and removes the packages as in docs/guides/without-kubernetes.md. boot.sh runs it.
set -Eeuo pipefail
[ -d /dist ] && systemd-detect-virt --quiet --container || exit
exec >/test.log 2>&1
trap 'echo "line $LINENO failed: $BASH_COMMAND"; journalctl --no-pager -n 60 -u "trivet-*"' ERR
export HOME=/root
cd
deb=/dist/trivet_${VERSION}_$(dpkg --print-architecture).deb
rpm=/dist/trivet-$VERSION-1.$(uname -m).rpm

not() { ! "$@"; }
prints() { [[ $("${@:2}") == *$1* ]]; }
property() { systemctl show --value --property "$@"; }
leftovers() { find /etc /usr /var/lib /run -xdev -name '*trivet*' ! -path '/run/systemd/*' | grep .; }
request() { busybox wget -qO- http://10.0.0.5:8080/name; }
await() {
  local end=$((SECONDS + 90))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || { "$@" && return 0 || return 1; }
    sleep 0.5
  done
}

install_deb() {
  apt-get install -y "$deb"
  not systemctl is-enabled trivet-server trivet-node
  systemd-analyze verify --man=no trivet-{server,node}.service 2>&1 | not grep .
  ls /usr/share/man/man1/trivet.1.gz /usr/share/bash-completion/completions/trivet
  for unit in trivet-server trivet-node; do
    prints "man:$unit(1)" property Documentation $unit
    ls /usr/share/man/man1/$unit.1.gz
  done
  # Neither is configured.
  not systemctl start trivet-server
  not systemctl start trivet-node
  systemctl stop trivet-server trivet-node
}

start_services() {
  ip address add 192.0.2.1/32 dev lo
  trivet admin ca init prod server/server-1 node/node-1 operator/op --dir pki
  cp -rT pki/servers/server-1 /var/lib/trivet-server/credentials
  chown -R trivet: /var/lib/trivet-server
  cp -rT pki/nodes/node-1 /var/lib/trivet-node/credentials
  # Uncomment the examples, for a single server.
  sed -i -E '/server-[23]|#containerd/d; s/, "192.0.2.[23]:7400"//g; s/trust: \[.*\]/allowUnsigned: true/
    s/(debug: \{)/\1allowOperators: true, /; s/^#([a-z]|  )/\1/' /etc/trivet/{server,node}.yaml
  systemctl enable --now trivet-server trivet-node
  install -D -m 600 /dev/stdin .config/trivet/config.yaml <<<'{currentContext: prod, contexts: [
    {name: prod, servers: ["192.0.2.1:7400"], credentials: /root/pki/operators/op, namespace: shop}]}'
  await prints node-1 trivet admin node list
  trivet status
}

# The node has its own mount namespace, and must see a network namespace that is added later.
intercept() {
  ip netns add api-0
  ip link add pod up type veth peer name eth0 netns api-0
  ip address add 10.0.0.1/24 dev pod
  printf '%s\n' 'address add 10.0.0.5/24 dev eth0' 'link set eth0 up' 'link set lo up' | ip -n api-0 -batch -
  for name in application laptop; do install -D /dev/stdin /srv/$name/name <<<$name; done
  systemd-run --unit api -p Type=exec -p User=nobody -p NetworkNamespacePath=/run/netns/api-0 -E COLOR=blue \
    busybox httpd -f -p 8080 -h /srv/application
  sed -i 's/^#  /  /' /etc/trivet/workloads.yaml
  printf '            %s\n' "pid: $(property MainPID api)" 'volumes: [/srv/application]' >>/etc/trivet/workloads.yaml
  await prints api trivet list
  await prints application request
  trivet admin policy set shop --namespaces shop --allow steal,connect,env,files
  prints :9090 ss -Htln || busybox httpd -p 127.0.0.1:9090 -h /srv/laptop
  trivet intercept api --all -p 9090:http --env-file env --mount volumes &
  client=$!
  await prints laptop request
  await grep -q COLOR env
  await grep -q application volumes/srv/application/name
}

has_rows() { prints sleep trivet sql 'SELECT * FROM "exec-snoop"'; }

observe() {
  trivet module deploy exec-snoop --timeout 2m
  await has_rows
  trivet profile --node node-1 --for 1s --timeout 5m
  grep -q trivet-limited "/proc/$(</var/lib/trivet-node/state/modules.pid)/cgroup"
  trivet debug logs --node node-1 --tail 1
  trivet debug trace --node node-1 --event sched:sched_switch --count 1
}

node_is_current() { test "/proc/$(</var/lib/trivet-node/state/modules.pid)/exe" -ef /usr/bin/trivet; }

# upgrade_with COMMAND... checks that a reinstallation restarts nothing, keeps the
# configuration and moves the node to the new binary.
upgrade_with() {
  local node server
  node=$(property MainPID trivet-node) server=$(property MainPID trivet-server)
  "$@"
  test "$(property MainPID trivet-node)" = "$node"
  await node_is_current
  prints deleted readlink "/proc/$server/exe"
  grep -q '^name: node-1' /etc/trivet/node.yaml
  systemctl is-enabled trivet-node
}

upgrade_deb() {
  exec 4<>/dev/tcp/10.0.0.5/8080
  await prints :9090 ss -Htn state established
  local traffic
  traffic=$(</var/lib/trivet-node/state/traffic.pid)
  upgrade_with dpkg -i "$deb"
  await not grep -qx "$traffic" /var/lib/trivet-node/state/traffic.pid
  printf 'GET /name HTTP/1.0\r\n\r\n' >&4
  prints laptop cat <&4
  exec 4>&-
  await prints laptop request
}

refuse_reload() {
  echo 'steal: proxy' >>/etc/trivet/node.yaml
  not systemctl reload trivet-node
  prints 'steal has changed' property StatusText trivet-node
  prints laptop request
  sed -i '$d' /etc/trivet/node.yaml
  systemctl reload trivet-node
}

restart() {
  systemctl restart trivet-server trivet-node
  await prints laptop request
  await has_rows
  kill "$client"
  wait "$client" || true
  await trivet doctor
  journalctl --no-pager -u 'trivet-*' >journal
  not grep -iE 'not permitted|read-only file|permission denied|timed out\. Killing' journal
}

# Like a panic, SIGABRT ends a Go program with the exit code of a usage error.
crash() {
  systemctl kill --kill-whom=main --signal=ABRT trivet-server trivet-node
  for unit in trivet-server trivet-node; do
    await not prints 0 property NRestarts $unit
    await systemctl is-active $unit
  done
}

remove_deb() {
  dpkg --remove trivet
  not systemctl is-active trivet-server trivet-node
  prints application request
  ls -d /etc/trivet/server.yaml /var/lib/trivet-server/data
  echo event >>/var/lib/trivet-node/state/debug-audit.jsonl
  dpkg --purge trivet
  rm /var/lib/trivet-node/state/debug-audit.jsonl
  rmdir /var/lib/trivet-node{/state,}
  not leftovers
}

# Debian's rpm has an empty database, so it cannot check the dependencies.
use_rpm() {
  userdel trivet
  rm -r pki
  ip address del 192.0.2.1/32 dev lo
  rpm -qp --info --requires --configfiles "$rpm"
  rpm --force-debian --nodeps -i "$rpm"
  rpm --nodeps --verify trivet
  start_services
  upgrade_with rpm --force-debian --nodeps --reinstall "$rpm"
  test -d /var/lib/trivet-node/state/rows
  rpm --force-debian -e trivet
  not test -e /var/lib/trivet-node/state/rows
  not systemctl is-active trivet-server trivet-node
  rm -r /etc/trivet/{server,node}.yaml.rpmsave /var/lib/trivet-{server,node} /run/trivet
  rmdir /etc/trivet
  not leftovers
}

# The last release's package is this one with that release's binary, units, settings and scripts.
upgrade_from_release() {
  local files=/release/source/deploy/packages
  dpkg-deb --raw-extract "$deb" old
  cp /release/bin/trivet old/usr/bin/
  cp $files/*.yaml old/etc/trivet/
  cp $files/*.service old/usr/lib/systemd/system/
  cp $files/reload-node old/usr/lib/trivet/
  for script in postinst:postinstall prerm:preremove postrm:postremove; do cp "$files/${script#*:}" "old/DEBIAN/${script%:*}"; done
  sed -i 's/^Version: .*/Version: 0.0.0/' old/DEBIAN/control
  dpkg-deb -Znone --build old old.deb
  dpkg -i old.deb
  rm -r pki env
  ip address del 192.0.2.1/32 dev lo
  systemctl stop api
  ip link del pod
  ip netns del api-0
  start_services
  intercept
  trivet module deploy exec-snoop --timeout 2m
  await has_rows
  upgrade_deb
  await prints 'finish the upgrade' trivet doctor
  systemctl restart trivet-server
  await not prints 'finish the upgrade' trivet doctor
  await trivet doctor
  await prints laptop request
  await has_rows
  kill "$client"
}

for step in install_deb start_services intercept observe upgrade_deb refuse_reload restart crash 'trivet demo' remove_deb use_rpm upgrade_from_release; do
  echo "== $step"
  $step
done
touch /passed
