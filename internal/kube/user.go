package kube

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/errs"
)

// A User is the name, UID, groups and extra attributes of an authenticated user, as
// JSON. It is a string so that it can be compared, stored and put in a certificate.
type User string

// NewUser encodes info.
func NewUser(info authenticationv1.UserInfo) User {
	data, _ := json.Marshal(info) // cannot fail: info contains only strings
	return User(data)
}

// Info decodes u.
func (u User) Info() (info authenticationv1.UserInfo, err error) {
	err = json.Unmarshal([]byte(u), &info)
	return info, err
}

// SameGroups reports whether two logins of a user have the same UID and groups.
func SameGroups(a, b User) bool {
	if a == b {
		return true
	}
	x, errX := a.Info()
	y, errY := b.Info()
	return errX == nil && errY == nil && x.UID == y.UID && slices.Equal(x.Groups, y.Groups)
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
