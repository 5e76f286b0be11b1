// Package tenant names the party to which a caller's use of shared resources is charged.
//
// A limit for each identity bounds nothing where identities are free: whoever controls a
// namespace can create ServiceAccounts, and a caller without credentials chooses its own
// name. A tenant is what such a party cannot multiply.
//
// The package has no dependencies, so that the state machine can use it.
package tenant

import "strings"

// Anonymous is the one tenant of all callers that prove no identity: stock peers without a
// token, and callers that have yet to enroll.
const Anonymous = "anonymous callers"

// Of returns the tenant of an identity, given as a SPIFFE URI. The result is a map key that
// also reads well in a message:
//
//	a ServiceAccount or an agent's pod   namespace shop
//	a Kubernetes user, in any role       user alice@example.com
//	any other certificate                client alice, node worker-1, operator root
//	no credentials, or no valid URI      anonymous callers
func Of(uri string) string {
	_, path, _ := strings.Cut(strings.TrimPrefix(uri, "spiffe://"), "/")
	role, name, _ := strings.Cut(path, "/")
	if name == "" || strings.HasPrefix(name, "compat:") {
		return Anonymous
	}
	if account, ok := strings.CutPrefix(name, "k8s:system:serviceaccount:"); ok {
		namespace, _, _ := strings.Cut(account, ":")
		return Namespace(namespace)
	}
	if user, ok := strings.CutPrefix(name, "k8s:"); ok {
		return "user " + user
	}
	if role == "agent" {
		namespace, _, _ := strings.Cut(name, "/")
		return Namespace(namespace)
	}
	return role + " " + name
}

// Namespace returns the tenant that controls a Kubernetes namespace.
func Namespace(name string) string { return "namespace " + name }
