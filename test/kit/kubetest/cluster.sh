#!/bin/bash
# Runs a real Kubernetes cluster in Linux namespaces, with no registry or external route. Needs root.
#
#   cluster.sh install                  install the Kubernetes programs with micromamba, if they are missing
#   cluster.sh check                    print why this machine cannot run the cluster, and fail
#   cluster.sh programs                 print the paths of etcd, kube-apiserver, kubectl and helm
#   cluster.sh up DIR                   start a cluster in the new directory DIR; the kubeconfig is DIR/admin.conf
#   cluster.sh exec DIR HOST CMD...     run CMD on HOST: control, laptop, node-1, node-2, ...
#   cluster.sh image DIR NAME PROGRAM   import an image that contains only PROGRAM on every node
#   cluster.sh toolbox DIR NAME PROGRAM...  the same for busybox and dynamically linked programs, in /bin;
#                                       a PROGRAM that is an absolute directory is copied to /
#   cluster.sh load DIR ARCHIVE         import an image archive on every node
#   cluster.sh user DIR NAME [GROUP...] print a kubeconfig with a new client certificate
#   cluster.sh volumes DIR              add six single-use persistent volumes to every node
#   cluster.sh down DIR                 stop the cluster and remove DIR
#
# control (10.200.0.1) reaches nodes (10.200.0.1N) and pods (10.244.N.0/24). Nodes also reach Services (10.96.0.0/16).
# laptop (10.201.0.2) reaches only the API server.
#
# The network is "routed" by default: each pod has a veth pair of its own with an MTU of 1280, nodes and pods have strict rp_filter,
# kube-proxy uses nftables, and the domain is corp.test. It is dual-stack, with IPv4 first: nodes are also fd00:200::1N,
# pods fd00:244:N::/64 and Services fd00:96::/112. The "plain" network has a bridge, iptables, only IPv4, and cluster.local.
#
#   KUBE_NODES=2          1 to 9
#   KUBE_NETWORK=routed   or plain
#   KUBE_HOST_PIDS=       if 1, nodes share this machine's PID namespace
set -euo pipefail

version=1.34.3
tools=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/tools/kubernetes-$version
PATH=$tools/bin:$PATH:/usr/sbin:/sbin

self=$(readlink -f "$0")
api=https://10.200.0.1:6443

die() { echo "$*" >&2; exit 1; }
log() { echo "${SECONDS}s: $*" >&2; }

is_routed() { [[ $network == routed ]]; }

# families IPV4 IPV6 prints the values for the address families of the network, separated by a comma.
families() { if is_routed; then echo "$1,$2"; else echo "$1"; fi; }

# await SECONDS CMD... repeats CMD until it succeeds.
await() {
	local end=$((SECONDS + $1))
	shift
	until "$@" >/dev/null 2>&1; do
		((SECONDS < end)) || die "timed out: $* (logs are in $dir/log)"
		sleep 0.3
	done
}

# Hosts. Each is a process that holds a set of namespaces, in a cgroup of its own in every hierarchy.

# own_cgroups prints the directories below which the cluster's cgroups go.
own_cgroups() {
	local controllers path
	if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
		echo /sys/fs/cgroup # version 2 alone: a cgroup that has processes cannot pass controllers on
		return
	fi
	while IFS=: read -r _ controllers path; do
		controllers=${controllers#name=}
		path=/sys/fs/cgroup/${controllers:-unified}${path%/}
		[[ ! -d $path ]] || echo "$path"
	done </proc/self/cgroup
}

make_cgroup() {
	mkdir "$1"
	if [[ -e $1/tasks && -e $1/cpuset.cpus ]]; then
		cat "$1/../cpuset.cpus" >"$1/cpuset.cpus"
		cat "$1/../cpuset.mems" >"$1/cpuset.mems"
	fi
}

# join_cgroups NAME moves the current (sub)shell.
join_cgroups() {
	local prefix
	while read -r prefix; do echo 0 >"$prefix-$1/cgroup.procs"; done <"$dir/cgroups"
}

start_host() {
	local host=$1 prefix pids=(--pid --fork)
	[[ $host == node-* && -z ${KUBE_HOST_PIDS:-} ]] || pids=()
	mkdir -p "$dir/$host"/{etc,etc.work,lib,log}
	while read -r prefix; do
		make_cgroup "$prefix-$host"
		make_cgroup "$prefix-$host/system"
	done <"$dir/cgroups"
	(
		join_cgroups "$host"
		exec setsid unshare --net --mount --uts --ipc --cgroup "${pids[@]}" "$self" _boot "$dir" "$host"
	) </dev/null >"$dir/log/$host.log" 2>&1 &
	await 30 test -s "$dir/$host/pid"
	while read -r prefix; do
		for pid in $(<"$prefix-$host/cgroup.procs"); do echo "$pid" >"$prefix-$host/system/cgroup.procs" || true; done
	done <"$dir/cgroups"
}

# boot is the first process of a host.
boot() {
	local host=$1 pid mounts target type options setting
	read -r pid _ </proc/self/stat # the outer PID, because /proc is not remounted yet
	mounts=$(findmnt -rn -t cgroup,cgroup2 -o TARGET,FSTYPE,FS-OPTIONS | grep ^/sys/fs/cgroup)
	hostname "$host"
	ip link set lo up
	mount -t proc proc /proc
	umount -l /sys
	mount -t sysfs sysfs /sys
	mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
	while read -r target type options; do
		mkdir -p "$target"
		mount -t "$type" -o "$options" "$type" "$target"
	done <<<"$mounts"
	mount -t bpf bpf /sys/fs/bpf || true
	mount -t tracefs tracefs /sys/kernel/tracing || true
	mount -t tmpfs -o mode=755 tmpfs /run
	mount -t overlay -o "lowerdir=/etc,upperdir=$dir/$host/etc,workdir=$dir/$host/etc.work" overlay /etc
	mount --bind "$dir/$host/lib" /var/lib
	mount --bind "$dir/$host/log" /var/log
	rm -f /etc/resolv.conf /etc/hosts /etc/machine-id
	echo "nameserver 127.0.0.1" >/etc/resolv.conf
	echo "127.0.0.1 localhost $host" >/etc/hosts
	tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
	# Fake the sysctls that the kubelet would otherwise set for the whole machine.
	for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		target=$(mktemp /run/sysctl.XXXXXX)
		echo "${setting#*=}" >"$target"
		mount --bind "$target" "/proc/sys/${setting%=*}"
	done
	mount --make-rshared / # among this host's containers only: unshare has cut the link to the machine
	echo "$pid" >"$dir/$host/pid"
	exec catatonit -P
}

# containerd_state HOST prints the directory of the kubelet's containerd. node-1 has the layout of k3s.
containerd_state() { if [[ $1 == node-1 ]]; then echo /run/k3s/containerd; else echo /run/containerd; fi; }

# enter HOST CMD... replaces the current (sub)shell.
enter() {
	local host=$1 pids=()
	shift
	# With --pid, nsenter forks and no longer passes signals to CMD.
	[[ $host != node-* ]] || pids=(--pid)
	[[ -s $dir/$host/pid ]] || die "no host $host in $dir"
	join_cgroups "$host/system"
	unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
	PATH=$(<"$dir/path") KUBECONFIG=$dir/admin.conf KUBECACHEDIR=$dir/cache CONTAINERD_ADDRESS=$(containerd_state "$host")/containerd.sock \
		exec nsenter --target "$(<"$dir/$host/pid")" --net --mount --uts --ipc --cgroup "${pids[@]}" --wdns="$PWD" "$@"
}
on() { (enter "$@"); }
daemon() { (cd / && enter "$1" setsid --fork "${@:2}") </dev/null >>"$dir/log/$1-$2.log" 2>&1; }
k() { on control kubectl "$@"; }

# Certificates.

certificate() { # NAME SUBJECT [ALTERNATIVE-NAMES]
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -utf8 -subj "$2" \
		-CA "$pki/ca.crt" -CAkey "$pki/ca.key" -keyout "$pki/$1.key" -out "$pki/$1.crt" \
		-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
		${3:+-addext "subjectAltName=$3"} 2>>"$dir/log/openssl.log"
}

kubeconfig() { # as certificate
	certificate "$@"
	install -m 600 /dev/stdin "$dir/$1.conf" <<-END
		apiVersion: v1
		kind: Config
		current-context: test
		contexts: [{name: test, context: {cluster: test, user: $1}}]
		clusters: [{name: test, cluster: {server: "$api", certificate-authority-data: $(base64 -w0 "$pki/ca.crt")}}]
		users: [{name: $1, user: {client-certificate-data: $(base64 -w0 "$pki/$1.crt"), client-key-data: $(base64 -w0 "$pki/$1.key")}}]
	END
}

user() {
	local name=user-$BASHPID subject=/CN=${1//\//\\/} group
	for group in "${@:2}"; do subject=/O=$group$subject; done
	kubeconfig "$name" "$subject"
	cat "$dir/$name.conf"
}

# Images.

pack() {
	local rootfs=$1 name=$2 work
	shift 2
	work=$(mktemp -d)
	tar -C "$rootfs" --numeric-owner -cf "$work/layer.tar" .
	jq -n --arg layer "sha256:$(sha256sum <"$work/layer.tar" | cut -c-64)" --arg arch "$(dpkg --print-architecture)" \
		--arg entry "$(printf '%s\n' "$@")" \
		'{architecture: $arch, os: "linux", rootfs: {type: "layers", diff_ids: [$layer]},
		  config: {Env: ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"], Entrypoint: ($entry | split("\n"))}}' >"$work/config.json"
	jq -n --arg name "$name" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >"$work/manifest.json"
	tar -C "$work" -cf - manifest.json config.json layer.tar
	rm -r "$work"
}

load() {
	local node
	for node in "$dir"/node-?; do on "${node##*/}" ctr -n k8s.io images import - <"$1" >/dev/null; done
}

image() {
	local root
	root=$(mktemp -d "$dir/image.XXXXXX")
	install -D "$2" "$root/fs/${2##*/}"
	pack "$root/fs" "$1" "/${2##*/}" "${@:3}" >"$root/image.tar"
	load "$root/image.tar"
	rm -r "$root"
}

toolbox() {
	local root applet program
	root=$(mktemp -d "$dir/image.XXXXXX")
	mkdir -p "$root"/fs/{bin,etc,run,tmp,var/{lib,log}/nginx}
	chmod 1777 "$root/fs/tmp"
	ln -s /run "$root/fs/var/run"
	grep -E '^(root|nobody):' /etc/passwd >"$root/fs/etc/passwd"
	grep -E '^(root|nogroup):' /etc/group >"$root/fs/etc/group"
	for program in busybox "${@:2}"; do
		if [[ $program == /* && -d $program ]]; then
			cp -dR "$program/." "$root/fs"
		else
			install "$(command -v "$program")" "$root/fs/bin/"
		fi
	done
	{ find "$root/fs" -type f \( -path '*/bin/*' -o -name '*.so' \) -exec ldd {} + 2>/dev/null || true; } |
		{ grep -oP '\s\K/\S+(?= \(0x)' || true; } | { grep -vF "$root" || true; } | sort -u | xargs -r cp -L --parents -t "$root/fs"
	for applet in $(busybox --list); do [[ -e $root/fs/bin/$applet ]] || ln -s busybox "$root/fs/bin/$applet"; done
	pack "$root/fs" "$1" >"$root/image.tar"
	load "$root/image.tar"
	rm -r "$root"
}

# The cluster.

start_control() {
	start_host control
	on control ip -batch - <<-END
		link add lan address 02:00:0a:c8:00:01 type bridge
		address add 10.200.0.1/24 dev lan
		link set lan up
	END
	on control sysctl -qw net.ipv4.ip_forward=0
	! is_routed || on control ip address add fd00:200::1/64 dev lan nodad
	openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=kubernetes -keyout "$pki/ca.key" -out "$pki/ca.crt" 2>>"$dir/log/openssl.log"
	openssl genrsa -out "$pki/accounts.key" 2048
	certificate apiserver /CN=kube-apiserver \
		IP:10.200.0.1,IP:10.96.0.1,IP:127.0.0.1,DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc."$domain"
	kubeconfig admin /O=system:masters/CN=admin
	kubeconfig controller-manager /CN=system:kube-controller-manager
	kubeconfig scheduler /CN=system:kube-scheduler
	kubeconfig proxy /CN=system:kube-proxy
	daemon control etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
	# WatchList needs progress notifications that etcd has from 3.4.31 on; with an older one, watches fail with "Too large resource version".
	daemon control kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.200.0.1 \
		--service-cluster-ip-range "$(families 10.96.0.0/16 fd00:96::/112)" --allow-privileged --authorization-mode Node,RBAC \
		--enable-admission-plugins NodeRestriction --enable-aggregator-routing --feature-gates WatchList=false \
		--client-ca-file "$pki/ca.crt" --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key" \
		--kubelet-client-certificate "$pki/admin.crt" --kubelet-client-key "$pki/admin.key" \
		--kubelet-certificate-authority "$pki/ca.crt" --kubelet-preferred-address-types InternalIP \
		--service-account-issuer "https://kubernetes.default.svc.$domain" \
		--service-account-key-file "$pki/accounts.key" --service-account-signing-key-file "$pki/accounts.key"
}

start_controllers() {
	daemon control kube-controller-manager --kubeconfig "$dir/controller-manager.conf" --leader-elect=false --secure-port 0 \
		--use-service-account-credentials --service-account-private-key-file "$pki/accounts.key" --root-ca-file "$pki/ca.crt" \
		--cluster-signing-cert-file "$pki/ca.crt" --cluster-signing-key-file "$pki/ca.key" \
		--flex-volume-plugin-dir /var/lib/volume-plugins --kube-api-qps 200 --kube-api-burst 400
	daemon control kube-scheduler --kubeconfig "$dir/scheduler.conf" --leader-elect=false --secure-port 0
}

start_laptop() {
	start_host laptop
	on control ip -batch - <<-END
		link add laptop type veth peer name eth0 netns $(<"$dir/laptop/pid")
		address add 10.201.0.1/24 dev laptop
		link set laptop up
	END
	on laptop ip -batch - <<-END
		address add 10.201.0.2/24 dev eth0
		link set eth0 up
		route add default via 10.201.0.1
	END
}

# runtime prints a wrapper of runc that gives trivet's node container a cgroup namespace. containerd does that only on cgroup v2.
runtime() {
	cat <<-'END'
		#!/bin/sh
		for argument; do
		  spec=$argument/config.json
		  if [ "$previous" = --bundle ] && grep -q '"/trivet","node"' "$spec"; then
		    jq -c '.linux.namespaces |= (. + [{type: "cgroup"}] | unique)' "$spec" >"$spec.new" && mv "$spec.new" "$spec" || exit
		  fi
		  previous=$argument
		done
		exec runc "$@"
	END
}

# route_pods N sets up the routed network on a node, and prints its CNI plug-ins.
route_pods() {
	local n=$1 node=node-$1 other
	on "$node" sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
	on "$node" ip address add "fd00:200::1$n/64" dev eth0 nodad
	on "$node" ip route add default via fd00:200::1
	on control ip route add "fd00:244:$n::/64" via "fd00:200::1$n"
	for other in $nodes; do ((other == n)) || on "$node" ip route add "fd00:244:$other::/64" via "fd00:200::1$other"; done
	# Duplicate address detection would delay each pod by a second or two. It must be off before ptp runs,
	# and tuning cannot be the first plug-in.
	cat <<-END
		{"type": "loopback"},
		{"type": "tuning", "sysctl": {"net.ipv4.conf.all.rp_filter": "1", "net.ipv6.conf.default.accept_dad": "0"}},
		{"type": "ptp", "mtu": 1280, "ipam": {"type": "host-local", "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
		 "ranges": [[{"subnet": "10.244.$n.0/24"}], [{"subnet": "fd00:244:$n::/64"}]]}}
	END
}

# bridge_pods N is like route_pods for the plain network.
bridge_pods() {
	on "node-$1" sysctl -qw net.bridge.bridge-nf-call-iptables=1
	cat <<-END
		{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
		 "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}
	END
}

start_node() {
	local n=$1 node=node-$1 other
	start_host "$node"
	on control ip -batch - <<-END
		link add $node type veth peer name eth0 netns $(<"$dir/$node/pid")
		link set $node master lan up
		route add 10.244.$n.0/24 via 10.200.0.1$n
	END
	on "$node" ip -batch - <<-END
		address add 10.200.0.1$n/24 dev eth0
		link set eth0 up
		route add default via 10.200.0.1
	END
	for other in $nodes; do ((other == n)) || on "$node" ip route add "10.244.$other.0/24" via "10.200.0.1$other"; done
	on "$node" sysctl -qw net.ipv4.ip_forward=1
	mkdir "$dir/$node/cni"
	{
		echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": ['
		if is_routed; then route_pods "$n"; else bridge_pods "$n"; fi
		echo ', {"type": "portmap", "capabilities": {"portMappings": true}}]}'
	} >"$dir/$node/cni/10-pods.conflist"
	cat >"$dir/$node/containerd.toml" <<-END
		version = 2
		state = "$(containerd_state "$node")"
		grpc = {address = "$(containerd_state "$node")/containerd.sock"}
		disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost/pause:1"
		restrict_oom_score_adj = true
		disable_apparmor = true
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "$dir/$node/cni"}
		[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
		runtime_type = "io.containerd.runc.v2"
		options = {BinaryName = "$dir/$node/runc"}
	END
	runtime | install /dev/stdin "$dir/$node/runc"
	daemon "$node" containerd --config "$dir/$node/containerd.toml"
	await 60 on "$node" ctr version
	if ((n == 1)); then # as if Docker were installed too
		printf '%s\n' 'version = 2' 'root = "/var/lib/other-containerd"' \
			'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]' >"$dir/$node/other.toml"
		daemon "$node" containerd --config "$dir/$node/other.toml"
	fi
}

start_kubelet() {
	local n=$1 node=node-$1
	kubeconfig "$node" "/O=system:nodes/CN=system:node:$node" "IP:10.200.0.1$n"
	k create -f - >/dev/null <<-END
		apiVersion: v1
		kind: Node
		metadata: {name: $node}
		spec: {podCIDR: 10.244.$n.0/24, podCIDRs: [$(families "10.244.$n.0/24" "'fd00:244:$n::/64'")]}
	END
	cat >"$dir/$node/kubelet.yaml" <<-END
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		containerRuntimeEndpoint: unix://$(containerd_state "$node")/containerd.sock
		authentication: {x509: {clientCAFile: $pki/ca.crt}}
		tlsCertFile: $pki/$node.crt
		tlsPrivateKeyFile: $pki/$node.key
		clusterDNS: [10.96.0.10]
		clusterDomain: $domain
		cgroupDriver: cgroupfs
		failCgroupV1: false
		failSwapOn: false
		protectKernelDefaults: true
		oomScoreAdj: 0
		maxOpenFiles: $(ulimit -Hn)
		volumePluginDir: /var/lib/volume-plugins
		imageGCHighThresholdPercent: 100
		evictionHard: {nodefs.available: 0%, nodefs.inodesFree: 0%, imagefs.available: 0%}
	END
	daemon "$node" kubelet --config "$dir/$node/kubelet.yaml" --kubeconfig "$dir/$node.conf" --node-ip "$(families "10.200.0.1$n" "fd00:200::1$n")"
	daemon "$node" kube-proxy --kubeconfig "$dir/proxy.conf" --proxy-mode "$proxy_mode" --bind-address "10.200.0.1$n" \
		--cluster-cidr "$(families 10.244.0.0/16 fd00:244::/32)" --conntrack-max-per-core 0 --oom-score-adj 0
}

# addons prints the manifests of cluster DNS and a default storage class.
addons() {
	cat <<-END
		apiVersion: v1
		kind: List
		items:
		- {apiVersion: v1, kind: ServiceAccount, metadata: {name: coredns, namespace: kube-system}}
		- apiVersion: rbac.authorization.k8s.io/v1
		  kind: ClusterRole
		  metadata: {name: coredns}
		  rules: [{apiGroups: ["", discovery.k8s.io], resources: [services, endpoints, endpointslices, namespaces, pods], verbs: [list, watch]}]
		- apiVersion: rbac.authorization.k8s.io/v1
		  kind: ClusterRoleBinding
		  metadata: {name: coredns}
		  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: coredns}
		  subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
		- apiVersion: v1
		  kind: ConfigMap
		  metadata: {name: coredns, namespace: kube-system}
		  data:
		    Corefile: |
		      . {
		        ready
		        kubernetes $domain in-addr.arpa ip6.arpa {
		          pods insecure
		          ttl 30
		        }
		        cache 30
		      }
		- apiVersion: v1
		  kind: Service
		  metadata: {name: kube-dns, namespace: kube-system, labels: {k8s-app: kube-dns}}
		  spec:
		    clusterIP: 10.96.0.10
		    selector: {k8s-app: kube-dns}
		    ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53}]
		- apiVersion: apps/v1
		  kind: Deployment
		  metadata: {name: coredns, namespace: kube-system}
		  spec:
		    selector: {matchLabels: {k8s-app: kube-dns}}
		    template:
		      metadata: {labels: {k8s-app: kube-dns}}
		      spec:
		        serviceAccountName: coredns
		        dnsPolicy: Default
		        volumes: [{name: config, configMap: {name: coredns}}]
		        containers:
		        - name: coredns
		          image: localhost/coredns:1
		          command: [coredns, -conf, /config/Corefile]
		          env: [{name: KUBERNETES_SERVICE_HOST, value: 10.200.0.1}, {name: KUBERNETES_SERVICE_PORT, value: "6443"}]
		          volumeMounts: [{name: config, mountPath: /config}]
		          readinessProbe: {httpGet: {path: /ready, port: 8181}, periodSeconds: 2, timeoutSeconds: 5}
		- apiVersion: storage.k8s.io/v1
		  kind: StorageClass
		  metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
		  provisioner: kubernetes.io/no-provisioner
		  volumeBindingMode: WaitForFirstConsumer
	END
}

volumes() {
	local node path
	for node in "$dir"/node-?; do
		for _ in 1 2 3 4 5 6; do
			path=$(mktemp -d "$node/lib/volume.XXXXXX")
			chmod 755 "$path"
			cat <<-END
				---
				apiVersion: v1
				kind: PersistentVolume
				metadata: {generateName: ${node##*/}-}
				spec:
				  storageClassName: local
				  capacity: {storage: 10Gi}
				  accessModes: [ReadWriteOnce]
				  local: {path: /var/lib/${path##*/}}
				  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [${node##*/}]}]}]}}
			END
		done
	done | k create -f - >/dev/null
}

check() {
	local program
	((EUID == 0)) || die "the test cluster needs root"
	for program in etcd kube-{apiserver,controller-manager,scheduler,proxy} kubelet kubectl helm coredns; do
		command -v "$program" >/dev/null || die "$program is not installed; install micromamba and run 'make deps'"
	done
	for program in containerd runc catatonit busybox iptables nft jq openssl nginx /usr/lib/cni/{bridge,ptp,tuning}; do
		command -v "$program" >/dev/null || die "$program is not installed; run 'make deps'"
	done
	unshare --net --mount --cgroup ip link add test type bridge || die "cannot create namespaces and bridges"
}

up() {
	local n
	check
	[[ ! $dir =~ ^/(run|etc|var/lib|var/log)/ ]] || die "the hosts have their own /${BASH_REMATCH[1]}: choose another directory"
	[[ ! -e $dir ]] || die "$dir exists"
	nodes=$(seq "${KUBE_NODES:-2}")
	network=${KUBE_NETWORK:-routed}
	case $network in
	routed) domain=corp.test proxy_mode=nftables ;;
	plain) domain=cluster.local proxy_mode=iptables ;;
	*) die "KUBE_NETWORK is $network, want routed or plain" ;;
	esac
	mkdir -p "$dir/log" "$pki"
	echo "$domain" >"$dir/domain"
	echo "$PATH" >"$dir/path"
	own_cgroups | sed "s|\$|/kube-$(sha256sum <<<"$dir" | cut -c-8)|" >"$dir/cgroups"
	start_control
	start_laptop
	for n in $nodes; do start_node "$n"; done
	image localhost/pause:1 "$(command -v catatonit)" -P
	toolbox localhost/coredns:1 coredns
	await 180 k get --raw /readyz
	log "the API server is ready"
	start_controllers
	for n in $nodes; do start_kubelet "$n"; done
	addons | k create -f - >/dev/null
	volumes
	k wait --for condition=Ready node --all --timeout 180s >/dev/null
	log "the nodes are ready"
	k -n kube-system rollout status deployment/coredns --timeout 180s >/dev/null
	for n in $nodes; do await 60 on "node-$n" /bin/busybox nslookup -type=a "kubernetes.default.svc.$domain" 10.96.0.10; done
	log "DNS is ready; try: $0 exec $dir control kubectl get nodes"
}

# sweep kills the processes in the cluster's cgroups, and succeeds once the cgroups are removed.
sweep() {
	local prefix group left=0
	while read -r prefix; do
		while read -r group; do
			xargs -r kill -KILL <"$group/cgroup.procs"
			[[ ! -e $group/freezer.state ]] || echo THAWED >"$group/freezer.state"
			rmdir "$group" || left=1
		done < <(find "$prefix"-* -depth -type d)
	done <"$dir/cgroups"
	return $left
}

down() {
	[[ -e $dir ]] || return 0
	[[ -s $dir/cgroups && -s $dir/path ]] || die "$dir is not a cluster directory"
	await 60 sweep
	rm -rf --one-file-system "$dir"
}

install_tools() {
	[[ ! -e $tools/.complete ]] || return 0
	command -v micromamba >/dev/null || die "cannot install Kubernetes: micromamba is not on PATH"
	echo "installing Kubernetes $version"
	rm -rf "$tools"
	micromamba create -y -q -p "$tools" --override-channels -c conda-forge kubernetes-{server,node,client}="$version" kubernetes-helm etcd coredns
	touch "$tools/.complete"
}

main() {
	case ${1:-} in
	install) install_tools; return ;;
	check) check; return ;;
	programs) check; command -v etcd kube-apiserver kubectl helm; return ;;
	esac
	(($# >= 2)) || { sed -n '2,/^set /s/^# \?//p' "$self" >&2; exit 2; }
	local verb=$1
	dir=$(readlink -m "$2")
	pki=$dir/pki
	shift 2
	case $verb in
	up | down | load | image | toolbox | user | volumes) "$verb" "$@" ;;
	exec) enter "$@" ;;
	_boot) boot "$@" ;;
	*) die "unknown command $verb" ;;
	esac
}

main "$@"
