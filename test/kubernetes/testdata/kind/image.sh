#!/bin/bash
# Writes the file system of a kind node to standard output, for "docker import". Needs root and no registry.
#
# The node has Debian's systemd and containerd, the Kubernetes programs on PATH, and the files in the directory node.
# The first run downloads packages from the Debian mirror that apt uses, and keeps the result in the user's cache directory.
set -euo pipefail

debian() { # VARIANT SUITE PACKAGES DIRECTORY
	mmdebstrap --quiet --variant="$1" --include="$3" --aptopt="$(apt-config dump | grep -E '^Acquire::(Check-|http|Languages)')" \
		--dpkgopt='path-exclude=/usr/share/'{doc,locale,man}'/*' \
		"$2" "$4" "$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)"
}

# fill_layer DIRECTORY collects the programs of all pods that kubeadm starts.
fill_layer() {
	local program
	mkdir -p "$1"/{bin,etc,tmp,usr/local/bin}
	# Debian 12's etcd lacks the health checks that kubeadm configures.
	debian extract trixie etcd-server "$work/etcd"
	cp "$work/etcd/usr/bin/etcd" "$1/bin/"
	for program in kube-{apiserver,controller-manager,scheduler,proxy} coredns catatonit busybox xtables-nft-multi; do
		cp -L "$(command -v "$program")" "$1/bin/"
	done
	ln -s /bin/kube-proxy "$1/usr/local/bin/"
	for program in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "$1/bin/$program"; done
	for program in sh httpd wget; do ln -s busybox "$1/bin/$program"; done
	cp -dR --parents /usr/lib/*/xtables "$1"
	{ ldd "$1"/bin/* "$1"/usr/lib/*/xtables/* 2>/dev/null || true; } | grep -oP '\s\K/\S+(?= \(0x)' | sort -u | xargs cp -L --parents -t "$1"
	# This CoreDNS is too old for kubeadm's configuration, and there is no server to forward to.
	printf '%s\n' '. {' health ready 'kubernetes cluster.local in-addr.arpa' '}' >"$1/etc/Corefile"
}

# add_image ENTRYPOINT NAME... prints the manifest of an image of the layer. ENTRYPOINT is a JSON array.
add_image() {
	jq -n --arg layer "sha256:$digest" --arg arch "$(dpkg --print-architecture)" --argjson entry "$1" \
		'{architecture: $arch, os: "linux", rootfs: {type: "layers", diff_ids: [$layer]}, config: {Env: ["PATH=/bin"], Entrypoint: $entry}}' \
		>"$work/images/$2.json"
	jq -n '$ARGS.positional | {Config: "\(.[0]).json", RepoTags: map("localhost/" + .), Layers: ["layer.tar"]}' --args "${@:2}"
}

build() {
	local root=$work/root digest program
	# Later versions of systemd refuse cgroup v1.
	debian essential bookworm systemd,mount,iproute2,iptables,containerd,runc,containernetworking-plugins "$root"
	for program in kubeadm kubelet kubectl; do cp -L "$(command -v "$program")" "$root/usr/bin/"; done
	rm -rf "$root"/etc/systemd/system/* "$root"/{usr/,}lib/systemd/system/multi-user.target.wants "$root"/etc/apt "$root"/dev/*
	: >"$root/etc/machine-id"
	mkdir -p "$root/kind" "$work/images"
	echo "$version" >"$root/kind/version"

	fill_layer "$work/layer"
	tar -C "$work/layer" -cf "$work/images/layer.tar" .
	digest=$(sha256sum <"$work/images/layer.tar" | cut -c-64)
	{
		add_image '[]' toolbox:1 kube-{apiserver,controller-manager,scheduler,proxy}:"$version" etcd:3.5.16
		add_image '["catatonit", "-P"]' pause:1
		add_image '["sh", "-c", "exec coredns -conf /etc/Corefile"]' coredns:1
	} | jq -s . >"$work/images/manifest.json"
	(cd "$work/images" && tar -cf "$root/kind/images.tar" -- *)
	mv -T "$root" "$cache"
}

version=$(kubeadm version -o short)
cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/kind/$version-$(declare -f | sha256sum | cut -c-8)
if [[ ! -d $cache ]]; then
	mkdir -p "${cache%/*}"
	work=$(mktemp -d "$cache.XXXXXX")
	trap 'rm -rf --one-file-system "$work"' EXIT
	build >&2
fi
# Docker refuses an archive that has a path twice.
cd "$(dirname "$0")/node"
find . -type f -printf '%P\n' | tar -c --numeric-owner --anchored --exclude ./etc/containerd/config.toml -C "$cache" . -C "$PWD" -T -
