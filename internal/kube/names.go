// Package kube defines the names, RBAC rules and error reasons that the Helm chart, the
// servers and the clients agree on. The SDK imports it, so it must use no Kubernetes library.
package kube

import "slices"

// Group is the API group of trivet's RBAC rules and the prefix of its annotations.
// No API serves it.
const Group = "trivet.dev"

// The objects by which a client finds an installation.
const (
	// LoginClusterRole lets users log in. Its NamespaceAnnotation locates the
	// installation. It is cluster-scoped so that the owners of namespaces cannot forge it.
	LoginClusterRole    = "trivet-login"
	NamespaceAnnotation = Group + "/namespace"

	// ClusterConfigMap is published by the servers in their namespace.
	ClusterConfigMap = "trivet-cluster"
	// KeyCA holds the root certificate in PEM.
	KeyCA = "ca.crt"
	// KeyServers holds the advertised address of each server, one per line. The
	// first label of each host name is the name of the server's pod.
	KeyServers = "servers"
)

// Authentication.
const (
	// SignerName marks the CertificateSigningRequests by which users log in.
	SignerName = Group + "/user"
	// RolesAnnotation lists, separated by commas, the roles that such a request
	// accepts. The signer issues the first role that the user has.
	RolesAnnotation = Group + "/roles"
	// TokenAudience is the audience of the ServiceAccount tokens of trivet's pods.
	TokenAudience = "trivet"
)

// IsMeshProxy reports whether a container has the name of a service mesh's sidecar, through which
// all of a pod's connections pass.
func IsMeshProxy(container string) bool {
	return slices.Contains([]string{"istio-proxy", "linkerd-proxy", "kuma-sidecar", "envoy-sidecar", "consul-dataplane"}, container)
}
