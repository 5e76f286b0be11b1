// Package kubeforward connects to the servers' pods through the Kubernetes API server.
//
// It prefers the pod proxy, with which the API server dials the pod and copies bytes. Where RBAC, a
// firewall or another proxy prevents that, it uses a port-forward, which also crosses the kubelet
// and the container runtime.
//
// A port-forward speaks SPDY/3.1, inside a WebSocket if the API server and the proxies before
// it allow that. It can multiplex connections, but Kubernetes implements no flow control
// for it: one stalled stream blocks the others, and some runtimes end all streams when
// one is reset. Each connection therefore has a port-forward of its own.
//
// Connections send no keepalives. The protocols that trivet runs over them check the
// whole path to the peer.
package kubeforward
