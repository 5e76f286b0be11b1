package agent

import (
	"slices"
	"time"

	"trivet/internal/interceptmd"
	"trivet/proto/telepresence/manager"
)

// recordLeases notes the leases in the latest snapshot. It keeps those of unlisted
// intercepts that may still have connections.
func (a *agentActor) recordLeases() {
	for id := range a.leases {
		if !a.hasIntercept(id) {
			delete(a.leases, id)
		}
	}
	for _, info := range a.intercepts {
		delete(a.leases, info.GetId())
		if end, ok := interceptmd.LeaseEnd(info); ok {
			a.leases[info.GetId()] = end
		}
	}
}

// expireLeases drops the intercepts whose lease has ended, and reports whether there
// were any. The manager removes them too, but only while it has a quorum.
func (a *agentActor) expireLeases() (expired bool) {
	for id, end := range a.leases {
		if time.Now().Before(end) {
			continue
		}
		expired = true
		a.cfg.Logger.Info("intercept lease expired", "intercept", id)
		delete(a.leases, id)
		a.intercepts = slices.DeleteFunc(a.intercepts, func(info *manager.InterceptInfo) bool { return info.GetId() == id })
		if a.pod != nil {
			a.pod.Routes.RemoveIntercept(id)
		}
	}
	return expired
}

// hasIntercept reports whether the pod has served an intercept that has not yet ended.
func (a *agentActor) hasIntercept(id string) bool {
	return a.pod != nil && slices.Contains(a.pod.Routes.Intercepts(), id)
}
