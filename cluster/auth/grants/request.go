//go:build linux

package grants

import (
	"context"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Verb is an action on a workload.
type Verb string

// The verbs that policies and RBAC rules grant.
const (
	Steal   Verb = "steal"   // redirect traffic
	Copy    Verb = "copy"    // receive a copy of traffic
	Replace Verb = "replace" // pause a container
	Connect Verb = "connect" // open connections to and from pods
	Env     Verb = "env"     // read the environment
	Files   Verb = "files"   // access files
	Observe Verb = "observe" // read the rows of modules
)

// The verbs that follow from other grants.
const (
	// Use requires any verb on the workload.
	Use Verb = "use"
	// List requires any verb on any workload of the namespace.
	List Verb = "list"
)

var grantable = []Verb{Steal, Copy, Replace, Connect, Env, Files, Observe}

// sufficient returns the grantable verbs of which v requires one.
func (v Verb) sufficient() []Verb {
	if v == Use || v == List {
		return grantable
	}
	return []Verb{v}
}

// least returns the grantable verb that satisfies v and allows the least else.
func (v Verb) least() Verb {
	if v == Use || v == List {
		return Observe
	}
	return v
}

// A Request is an action to authorize. An empty Namespace or Workload requires a grant
// that is not limited to particular namespaces or workloads.
type Request struct {
	Namespace, Workload string
	Verb                Verb
}

// target describes the object of r.
func (r Request) target() string {
	switch {
	case r.Namespace == "":
		return "all namespaces"
	case r.Workload == "":
		return "namespace " + r.Namespace
	}
	return r.Namespace + "/" + r.Workload
}

// A Subject is the user that makes a request.
type Subject struct {
	// Identity is a SPIFFE URI.
	Identity string
	// User is empty unless Kubernetes authenticated the subject. Two logins with the same
	// Identity may differ in it.
	User kubeapi.User
	// Upstream is set for callers on the upstream port.
	Upstream bool
	// Home confines an upstream client on a server that does not serve such clients
	// and so has no list of their namespaces.
	Home string
}

// Caller returns the subject of an RPC.
func Caller(ctx context.Context) Subject {
	return Subject{Identity: roles.Caller(ctx).String(), User: roles.User(ctx), Upstream: roles.Confined(ctx) != nil}
}

// SessionOwner returns the subject that created an upstream session.
func SessionOwner(row *commandv1.SessionRow) Subject {
	return Subject{
		Identity: row.GetIdentity(),
		User:     kubeapi.User(row.GetUser()),
		Upstream: row.GetUpstream(),
		Home:     row.GetClient().GetNamespace(),
	}
}

// Owner returns the subject that an intercept belongs to.
func Owner(row *commandv1.InterceptRow) Subject {
	return Subject{
		Identity: row.GetIdentity(),
		User:     kubeapi.User(row.GetUser()),
		Upstream: row.GetUpstream(),
		Home:     row.GetSpec().GetNamespace(),
	}
}

func (s Subject) role() pki.Role {
	id, _ := pki.ParseID(s.Identity) // unauthenticated peers have no valid ID
	return id.Role
}

// isReader reports whether the subject's certificate lets it list all namespaces. The debug role
// reads the rows and logs of all pods, which name them anyway.
func (s Subject) isReader() bool {
	role := s.role()
	return role == pki.RoleOperator || role == pki.RoleViewer || role == pki.RoleDebug
}

// username returns the name of a Kubernetes user.
func (s Subject) username() string {
	info, _ := s.User.Info() // used only in messages
	return info.Username
}
