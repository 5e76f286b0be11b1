//go:build linux

// Package kubetest runs a real Kubernetes cluster for tests and benchmarks: an API
// server, two kubelets with containerd, kube-proxy and CoreDNS, each host in its own
// Linux namespaces. It needs root and the programs that "make deps" installs.
//
// Clients belong on [Laptop], which reaches only the API server. The nodes reach pods
// and Services.
//
// The network is routed and dual-stack, with a small MTU and a domain of its own. With
// KUBE_NETWORK=plain in the environment, it is a bridge with IPv4; cluster.sh describes both.
//
// Starting a cluster takes about 30 s. To reuse one between runs:
//
//	test/kit/kubetest/cluster.sh up /tmp/kube
//	TRIVET_KUBE=/tmp/kube go test -tags e2e ./test/kubernetes -run TestLifecycle
//	test/kit/kubetest/cluster.sh down /tmp/kube
//
// As on cgroup v2, trivet's node container has a cgroup namespace of its own.
// [Cluster.StartVM] adds a node that has the rest of cgroup v2 too.
//
// The fixtures for tests are in test/kubernetes.
package kubetest
