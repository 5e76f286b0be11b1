#!/bin/bash
# Adds a virtual machine to a cluster of cluster.sh. The machine is a node as kubeadm makes them: Debian's kernel, systemd, AppArmor,
# containerd 2, and only cgroup v2. It is emulated, so that it needs no KVM; the control plane stays outside, at native speed.
# It has no route out of the cluster, and its pods must tolerate the taint "emulated". Needs root.
#
#   vm.sh check DIR             print why this machine cannot run it, and fail
#   vm.sh up DIR IMAGE...       boot a node with these images of node-1, unless one runs, and wait until it is ready
#   vm.sh exec DIR CMD...       run a shell command in the machine
#   vm.sh reboot DIR            reboot, and wait until the kubelet runs
#   vm.sh down DIR              stop the machine and delete its node
#
# The first "up" builds a root disk from the Debian mirror that apt uses, and keeps it in the user's cache directory.
set -euo pipefail

# The Debian release decides the kernel, systemd, runc and containerd.
suite=forky
# A name as on EKS.
name=ip-10-200-0-21.eu-west-1.compute.internal
address=10.200.0.21
pods=10.244.21.0/24

die() { echo "$*" >&2; exit 1; }
log() { echo "${SECONDS}s: $*" >&2; }

await() {
	local end=$((SECONDS + $1))
	shift
	until "$@" >/dev/null 2>&1; do
		((SECONDS < end)) || die "timed out: $* (see $vm/console.log)"
		sleep 2
	done
}

on() { bash "$(dirname "$0")/cluster.sh" exec "$dir" "$@"; }
k() { on control kubectl "$@"; }
guest() {
	on control ssh -F none -i "$vm/key" -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error \
		-o BatchMode=yes -o ConnectTimeout=60 -o ServerAliveInterval=20 -o ControlMaster=auto -o ControlPath="$vm/ssh" -o ControlPersist=1h \
		-o KexAlgorithms=curve25519-sha256 "root@$address" "export PATH=/opt/node/bin:\$PATH; $*"
}

# unit writes a service that logs to /var/log/NAME.log. Under emulation the journal is slow, and so is every wake-up.
unit() { # NAME COMMAND [SETTING...]
	printf '%s\n' '[Unit]' 'After=node-setup.service' '[Service]' Environment=PATH=/opt/node/bin:/usr/sbin:/usr/bin \
		"ExecStart=/usr/bin/env $2" Restart=always RestartSec=2 TimerSlackNSec=5ms "StandardOutput=append:/var/log/$1.log" "${@:3}" >"$root/etc/systemd/system/$1.service"
	ln -sf "../$1.service" "$root/etc/systemd/system/multi-user.target.wants/"
}

build() {
	local root=$image/root initrd=$image/initrd.d kernel module mirror n=10
	[[ ! -e $image/complete ]] || return 0
	mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
	rm -rf --one-file-system "$image"
	mkdir -p "$image"
	INITRD=No mmdebstrap --variant=essential \
		--include=systemd-sysv,dbus,kmod,mount,procps,apparmor,iproute2,iptables,nftables,ipset,openssh-server \
		--include=containerd,runc,containernetworking-plugins,initramfs-tools,linux-image-cloud-amd64 \
		--aptopt="$(apt-config dump | grep -E '^Acquire::(Check-|http|Languages)')" "$suite" "$root" "$mirror"
	kernel=$(ls "$root/usr/lib/modules")
	cp -L "$root/boot/vmlinuz-$kernel" "$image/vmlinuz"

	# udev and the profiles of desktop programs take minutes under emulation. containerd loads its own profile.
	systemctl --root "$root" --quiet mask apparmor.service systemd-udev{d,-trigger}.service systemd-udevd-{control,kernel}.socket \
		serial-getty@ttyS0.service getty.target ldconfig.service systemd-{hwdb,journal-catalog}-update.service e2scrub_reap.service
	cat >"$root/etc/systemd/system/node-setup.service" <<-END
		[Unit]
		Before=ssh.service
		[Service]
		Type=oneshot
		RemainAfterExit=yes
		ExecStart=/bin/sh -e /opt/node/setup.sh
		StandardError=journal+console
	END
	ln -sf ../node-setup.service "$root/etc/systemd/system/multi-user.target.wants/"
	unit containerd 'containerd --config /opt/node/containerd.toml' Type=notify TimeoutStartSec=0 Delegate=yes KillMode=process OOMScoreAdjust=-999 TasksMax=infinity
	unit kubelet "kubelet --config /opt/node/kubelet.yaml --kubeconfig /opt/node/kubelet.conf --node-ip $address --hostname-override $name --housekeeping-interval 1m"
	unit kube-proxy 'kube-proxy --config /opt/node/proxy.yaml'
	printf '%s\n' 'UsePAM no' 'StrictModes no' 'AuthorizedKeysFile /opt/node/key.pub' >"$root/etc/ssh/sshd_config.d/node.conf"
	mkdir -p "$root/opt/node"
	rm -f "$root"/boot/initrd.img-* "$root/etc/resolv.conf"
	mke2fs -q -t ext4 -d "$root" "$image/root.img" 12G

	mkdir -p "$initrd"/{dev,root}
	cp /bin/busybox "$initrd/"
	for module in $(chroot "$root" modprobe -S "$kernel" -a --show-depends virtio_pci virtio_blk ext4 | awk '$1 == "insmod" && !seen[$2]++ {print $2}'); do
		xz -dcf "$root$module" >"$initrd/$((n++)).ko"
	done
	install /dev/stdin "$initrd/init" <<-'END'
		#!/busybox sh
		/busybox mount -t devtmpfs dev /dev
		for m in /*.ko; do /busybox insmod $m; done
		/busybox mount -t ext4 /dev/vda /root
		/busybox mount -t ext4 -o ro /dev/vdb /root/opt/node
		exec /busybox switch_root /root /sbin/init
	END
	(cd "$initrd" && find . | busybox cpio -o -H newc) >"$image/initrd"
	touch "$image/complete"
	log "built $image with Linux $kernel"
}

identity() { # FILE SUBJECT
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "$2" -CA "$dir/pki/ca.crt" -CAkey "$dir/pki/ca.key" \
		-keyout "$files/$1.key" -out "$files/$1.crt" -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
		-addext "subjectAltName=IP:$address" 2>/dev/null
	cat >"$files/$1.conf" <<-END
		{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}],
		 clusters: [{name: c, cluster: {server: "https://10.200.0.1:6443", certificate-authority: /opt/node/ca.crt}}],
		 users: [{name: u, user: {client-certificate: /opt/node/$1.crt, client-key: /opt/node/$1.key}}]}
	END
}

# prepare writes the second disk, which has everything that depends on the cluster.
prepare() {
	local files=$vm/files program node
	mkdir -p "$files"/{bin,cni}
	for program in kubelet kube-proxy; do cp -L "$(command -v "$program")" "$files/bin/"; done
	ssh-keygen -q -t ed25519 -N '' -f "$vm/key"
	cp "$vm/key.pub" "$dir/pki/ca.crt" "$files/"
	identity kubelet "/O=system:nodes/CN=system:node:$name"
	identity proxy /CN=system:kube-proxy
	{
		cat <<-END
			mkdir -p /var/lib/containerd
			mount -t ext4 /dev/vdc /var/lib/containerd
			modprobe -a virtio_net br_netfilter overlay
			hostname ${name%%.*}
			echo "127.0.0.1 localhost" >/etc/hosts
			echo "nameserver 127.0.0.1" >/etc/resolv.conf
			sysctl -qw net.ipv4.ip_forward=1
			ip address add $address/24 dev eth0
			ip link set eth0 up
			ip route add default via 10.200.0.1
		END
		for node in "$dir"/node-?; do echo "ip route add 10.244.${node: -1}.0/24 via 10.200.0.1${node: -1}"; done
	} >"$files/setup.sh"
	cat >"$files/cni/10-pods.conflist" <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
		 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$pods"}}]}
	END
	cat >"$files/containerd.toml" <<-END
		version = 2
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost/pause:1"
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "/opt/node/cni"}
		[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
		runtime_type = "io.containerd.runc.v2"
		options = {SystemdCgroup = true}
	END
	cat >"$files/kubelet.yaml" <<-END
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		authentication: {x509: {clientCAFile: /opt/node/ca.crt}}
		tlsCertFile: /opt/node/kubelet.crt
		tlsPrivateKeyFile: /opt/node/kubelet.key
		clusterDNS: [10.96.0.10]
		clusterDomain: $(<"$dir/domain")
		cgroupDriver: systemd
		runtimeRequestTimeout: 10m
		localStorageCapacityIsolation: false
		registerWithTaints: [{key: emulated, effect: NoSchedule}]
	END
	cat >"$files/proxy.yaml" <<-END
		apiVersion: kubeproxy.config.k8s.io/v1alpha1
		kind: KubeProxyConfiguration
		mode: nftables
		hostnameOverride: $name
		clusterCIDR: 10.244.0.0/16
		clientConnection: {kubeconfig: /opt/node/proxy.conf}
	END
	mke2fs -q -t ext4 -O ^has_journal -d "$files" "$vm/files.img" "$(($(du -sm "$files" | cut -f1) * 5 / 4 + 64))M"
	rm -r "$files"
}

# preload IMAGE... writes the third disk, containerd's store. The machine's own containerd fills it natively, because emulation would take minutes.
preload() {
	local root=$image/root
	on node-1 ctr -n k8s.io images export - localhost/pause:1 "$@" >"$vm/images.tar"
	mkdir -p "$vm/store" "$root/var/lib/containerd"
	unshare --mount --net --pid --fork bash -ec '
		mount --rbind "$0" "$0"; mount -t proc proc "$0/proc"; mount -t tmpfs run "$0/run"; mount --bind "$1" "$0/var/lib/containerd"
		echo "version = 3" >"$0/run/config.toml"
		chroot "$0" containerd --config /run/config.toml >/dev/null 2>&1 &
		until [[ -S $0/run/containerd/containerd.sock ]]; do kill -0 $!; sleep 0.2; done
		chroot "$0" ctr -n k8s.io images import --local - >/dev/null
		kill $!; wait' "$root" "$vm/store" <"$vm/images.tar"
	mke2fs -q -t ext4 -d "$vm/store" "$vm/store.img" 8G >/dev/null
	rm -rf "$vm/store" "$vm/images.tar"
}

up() {
	if ! grep -qsxF "$*" "$vm/images" || ! guest true; then
		down
		build
		prepare
		preload "$@"
		boot
		echo "$*" >"$vm/images"
	fi
	await 900 k wait --for condition=Ready "node/$name" --timeout 30s
	k patch node "$name" -p "{\"spec\": {\"podCIDR\": \"$pods\"}}" >/dev/null
	log "$name is ready"
}

boot() {
	local node
	on control ip -batch - <<-END
		tuntap add vm mode tap
		link set vm master lan up
		route add $pods via $address
	END
	for node in "$dir"/node-?; do on "${node##*/}" ip route add "$pods" via "$address"; done
	log "booting"
	# Westmere has AES instructions but no AVX, which is slow to emulate. With more than one CPU, QEMU 7.2 can crash a guest
	# that patches its code for a tracer. As a process of the control host, QEMU ends with the cluster.
	# With high-resolution timers, the microsecond sleeps of each Go runtime would cause context switches, which are slow to emulate.
	TMPDIR=$vm on control qemu-system-x86_64 -M q35 -accel tcg -cpu Westmere -smp 1 -m 3072 \
		-nodefaults -display none -serial "file:$vm/console.log" -daemonize -pidfile "$vm/pid" -device virtio-rng-pci \
		-drive "file=$image/root.img,format=raw,if=virtio,snapshot=on" -drive "file=$vm/files.img,format=raw,if=virtio,readonly=on" \
		-drive "file=$vm/store.img,format=raw,if=virtio,cache=unsafe" \
		-netdev tap,id=lan,ifname=vm,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile= \
		-kernel "$image/vmlinuz" -initrd "$image/initrd" -append 'console=ttyS0 quiet net.ifnames=0 mitigations=off init_on_alloc=0 audit=0 highres=off nowatchdog systemd.mask=systemd-udevd-varlink.socket no_timer_check tsc=reliable panic=5'
	await 900 guest true
	log "the machine answers"
}

rebooted() { [[ $(guest 'systemctl is-active --quiet kubelet && cat /proc/sys/kernel/random/boot_id') =~ ^[0-9a-f-]+$ && $BASH_REMATCH != "$1" ]]; }
reboot() {
	local before
	before=$(guest cat /proc/sys/kernel/random/boot_id)
	guest systemctl reboot || true
	guest_close
	await 900 rebooted "$before"
	log "rebooted"
}

guest_close() { ssh -F none -o ControlPath="$vm/ssh" -O exit "root@$address" 2>/dev/null || true; }

down() {
	local node
	[[ -e $vm ]] || return 0
	guest_close
	[[ ! -s $vm/pid ]] || kill "$(<"$vm/pid")" || true
	k delete node "$name" --ignore-not-found --wait=false >/dev/null || true
	on control ip link delete vm || true
	for node in "$dir"/{control,node-?}; do on "${node##*/}" ip route delete "$pods" || true; done
	rm -rf "$vm"
}

check() {
	local program
	[[ $(uname -m) == x86_64 ]] || die "the machine runs this one's programs, which must be for amd64"
	for program in mmdebstrap qemu-system-x86_64 mke2fs ssh xz; do
		command -v "$program" >/dev/null || die "$program is not installed; run 'TRIVET_PROOF=1 make deps'"
	done
}

(($# >= 2)) || { sed -n '2,/^set /s/^# \?//p' "$0" >&2; exit 2; }
verb=$1 dir=$(readlink -m "$2")
vm=$dir/vm
shift 2
image=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/vm/$suite-$(declare -f build unit | sha256sum | cut -c-8)
PATH=$(<"$dir/path")
case $verb in
check | up | reboot | down) "$verb" "$@" ;;
exec) guest "$@" ;;
*) die "unknown command $verb" ;;
esac
