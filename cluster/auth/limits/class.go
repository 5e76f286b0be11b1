//go:build linux

package limits

import (
	"crypto/tls"
	"math"

	"trivet/internal/auth/pki"
	"trivet/internal/kube"
)

// A Class is a kind of caller that has a pool of its own.
type Class int

// The classes.
const (
	// System is nodes and operators. Only their memory is limited, and only for each of them.
	System Class = iota
	// Granted is users with a grant or a role, by tenant.
	Granted
	// Stock is peers without credentials on the compat port, by session or by node.
	Stock
	// Ungranted is users without a grant and revoked certificates, by tenant.
	Ungranted
	// Unknown is callers that have yet to show who they are, by source address.
	Unknown
	classCount
)

// A share holds the limits of a class, as multiples of the configured ones.
type share struct {
	name string
	// memory and poolMemory multiply Config.MemoryMiB.
	memory, poolMemory float64
	// rate and poolRate multiply Config.CallsPerSecond. An account keeps minRate even if
	// that overdraws the pool, because the class is meant to have many quiet accounts.
	rate, poolRate, minRate float64
	// watches multiplies Config.Watches.
	watches float64
}

var unlimited = math.Inf(1)

var shares = [classCount]share{
	System:    {name: "system", memory: 1. / 2, poolMemory: unlimited, rate: unlimited, poolRate: unlimited, watches: 16},
	Granted:   {name: "granted", memory: 1. / 8, poolMemory: 5. / 8, rate: 1, poolRate: 4, minRate: 1. / 25, watches: 1},
	Stock:     {name: "stock", memory: 1. / 8, poolMemory: 1. / 4, rate: 1, poolRate: 2, minRate: 1. / 100, watches: 1},
	Ungranted: {name: "ungranted", memory: 1. / 128, poolMemory: 1. / 16, rate: 1. / 10, poolRate: 1. / 5, watches: 1. / 32},
	Unknown:   {name: "unknown", memory: 1. / 32, poolMemory: 1. / 16, rate: 1. / 2, poolRate: 1, watches: 1},
}

// A party names an account.
type party struct {
	class Class
	name  string
}

// String describes p in an error. The name of a stock peer may be its credential.
func (p party) String() string {
	switch p.class {
	case Stock:
		return "the session"
	case Ungranted:
		return p.name + ", which has no grant,"
	}
	return p.name
}

// A login is an authenticated caller.
type login struct {
	id   pki.ID
	user kube.User
}

func (l *Limiter) classify(who login) party {
	switch role := who.id.Role; {
	case role == pki.RoleNode, role == pki.RoleOperator:
		return party{System, who.id.Tenant()}
	case role != pki.RoleClient, l.callers.HasGrant(who.id, who.user):
		return party{Granted, who.id.Tenant()}
	}
	return party{Ungranted, who.id.Tenant()}
}

// identify returns the account of a verified certificate. who is nil if the account can never
// change, and exempt is set for a server.
func (l *Limiter) identify(state tls.ConnectionState) (p party, who *login, exempt bool) {
	id, _ := pki.PeerID(state) // the zero ID has no grant
	switch {
	case id == (pki.ID{}), l.callers.IsRevoked(state.PeerCertificates):
		// A stolen key must not use up the budget of its successor, or keep its role's.
		return party{Ungranted, "a revoked certificate of " + id.Tenant()}, nil, false
	case id.Role == pki.RoleServer:
		return party{}, nil, true
	}
	who = &login{id, kube.User(pki.Attributes(state.PeerCertificates[0]))}
	return l.classify(*who), who, false
}
