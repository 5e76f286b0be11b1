//go:build linux

package cluster

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/kubernetes/login"
	"trivet/cluster/kubernetes/rbac"
)

// loginMetrics exports the logins and permission checks of Kubernetes users.
func loginMetrics(signer *login.Signer, reviewer *rbac.Reviewer) prometheus.Collector {
	return collector(func(e emitter) {
		e.counters("kubernetes_logins_total", "Login requests of Kubernetes users.", "result", signer.Stats())
		e.counters("kubernetes_access_checks_total", "RBAC checks.", "result", reviewer.Stats())
	})
}

// accessMetrics exports the revocations of access.
func accessMetrics(a *grants.Authorizer) prometheus.Collector {
	return collector(func(e emitter) {
		e.counters("access_revocations_total", "Intercepts and streams ended by a change of access.", "kind", a.Revocations())
	})
}

// compatMetrics exports the denials on the compat port.
func compatMetrics(g *roles.CompatGuard) prometheus.Collector {
	return collector(func(e emitter) {
		e.denied("compat", g.Denials())
	})
}
