package kube

import (
	"crypto/sha256"
	"fmt"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Error reasons.
const (
	ReasonForbidden    = "KUBERNETES_FORBIDDEN"
	ReasonUnauthorized = "KUBERNETES_UNAUTHORIZED"
	ReasonUnavailable  = "KUBERNETES_UNAVAILABLE"
	ReasonNoKubeconfig = "NO_KUBECONFIG"
	ReasonNotInstalled = "NOT_INSTALLED"
)

// A Rule is the RBAC permission that a request needs. Namespace and Name may be empty.
type Rule struct{ Verb, Group, Resource, Namespace, Name string }

// String returns the rule in the YAML of a Role, followed by its scope.
func (r Rule) String() string {
	s := fmt.Sprintf("{apiGroups: [%q], resources: [%s], verbs: [%s]", r.Group, r.Resource, r.Verb)
	if r.Name != "" {
		s += fmt.Sprintf(", resourceNames: [%s]", r.Name)
	}
	if r.Namespace == "" {
		return s + "} cluster-wide"
	}
	return s + "} in namespace " + r.Namespace
}

// WorkloadRule returns the rule that grants verb on a workload. An empty name stands for
// all workloads, and an empty namespace for all namespaces.
func WorkloadRule(verb, namespace, name string) Rule {
	return Rule{Verb: verb, Group: Group, Resource: "workloads", Namespace: namespace, Name: name}
}

// RoleRule returns the rule that grants the viewer, debug or operator role. It has no
// namespace, so no RoleBinding can grant it.
func RoleRule(role string) Rule {
	return Rule{Verb: "use", Group: Group, Resource: "roles", Name: role}
}

// RoleDenied returns the error for a user that lacks RoleRule(role).
func RoleDenied(user, role string) *errs.Error {
	return errs.New(codes.PermissionDenied, ReasonForbidden,
		"user %q does not have the %s role: missing RBAC rule %s", user, role, RoleRule(role)).
		WithHint("a cluster administrator can grant it with: %s", BindCommand("trivet-"+role, "", user))
}

// BindCommand returns the shell command that binds a ClusterRole to user in namespace, or
// cluster-wide if namespace is empty.
func BindCommand(clusterRole, namespace, user string) string {
	name := fmt.Sprintf("%s-%.4x", clusterRole, sha256.Sum256([]byte(user)))
	args := fmt.Sprintf("%s --clusterrole %s --user %s", name, clusterRole, errs.ShellQuote(user))
	if namespace == "" {
		return "kubectl create clusterrolebinding " + args
	}
	return "kubectl create rolebinding " + args + " -n " + errs.ShellQuote(namespace)
}
