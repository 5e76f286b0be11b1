// Package rpcroles lists which role may call which RPC, on servers and on nodes.
//
// An RPC without a rule is denied. Checks of single objects, such as the ownership of a
// session, belong to the handlers and the state machine. docs/reference/roles.md is
// generated from these tables.
package rpcroles

import (
	"slices"

	"trivet/internal/auth/pki"
)

// A Rule states who may call an RPC, how it confines clients, and what it does.
type Rule struct {
	Roles  []pki.Role
	Scope  Scope
	Effect Effect
}

// Allows reports whether role may call the RPC. The zero Rule allows none.
func (r Rule) Allows(role pki.Role) bool { return slices.Contains(r.Roles, role) }

func roles(r ...pki.Role) []pki.Role { return r }

// A Scope states how an RPC keeps a client within its namespaces.
type Scope int

const (
	// ScopeRole RPCs do more for some roles than for clients, so the role of a Kubernetes
	// user is confirmed on each call. It is the scope of all RPCs that clients cannot call.
	ScopeRole Scope = iota
	// ScopePublic RPCs reveal nothing about any namespace.
	ScopePublic
	// ScopeSession RPCs concern the caller's own session. They work without the
	// Kubernetes API server.
	ScopeSession
	// ScopeNamespace RPCs check the caller's grants in their handlers.
	ScopeNamespace
)

// An Effect is the most that an RPC can do.
type Effect int

const (
	// Changes RPCs change the cluster or a node, carry traffic, or hand out keys or a credential.
	// The roles viewer and debug may call none of them.
	Changes Effect = iota
	// Reads RPCs only return information.
	Reads
	// Measures RPCs run a trace, a profile or a question that ends with its caller.
	Measures
	// Authenticates RPCs let callers prove the identity that they already have, and give them no other.
	Authenticates
)
