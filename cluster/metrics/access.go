package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/kubernetes/login"
	"trivet/cluster/kubernetes/rbac"
)

// Login exports the logins and permission checks of Kubernetes users.
func Login(signer *login.Signer, reviewer *rbac.Reviewer) prometheus.Collector {
	return collector(func(e emitter) {
		checks, cached := reviewer.Stats()
		e.counters("kubernetes_logins_total", "Login requests of Kubernetes users.", "result", signer.Stats())
		e.counters("kubernetes_access_checks_total", "RBAC checks.", "result", checks)
		e.gauge("kubernetes_access_cache_entries", "Cached RBAC decisions.", float64(cached))
	})
}
