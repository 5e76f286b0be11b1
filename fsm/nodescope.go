package fsm

import (
	"net/netip"
	"path"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

func checkNodeScope(uri string, scope *commandv1.NodeScope) *commandv1.Result {
	if role, _ := RoleOf(uri); role != roleNode {
		return invalid("%s is not a node", uri)
	}
	if len(scope.GetNamespaces()) > maxPolicyGlobs || len(scope.GetSubnets()) > maxPolicyGlobs {
		return invalid("a node can have at most %d namespaces and subnets each", maxPolicyGlobs)
	}
	for _, g := range scope.GetNamespaces() {
		if _, err := path.Match(g, ""); err != nil || !validName(g) {
			return invalid("namespace pattern %.100q is malformed", g)
		}
	}
	for _, text := range scope.GetSubnets() {
		if _, err := netip.ParsePrefix(text); err != nil {
			return invalid("subnet %.100q is not in CIDR notation, such as 10.1.0.0/16", text)
		}
	}
	return nil
}

// MayHost reports whether a node identity may claim a pod with the address ip in
// namespace. A claim without an address is checked by namespace only.
func (r *Root) MayHost(identity, namespace, ip string) bool {
	row, _ := r.Identity(identity)
	if row.GetDenied() || !matchesAny(row.GetScope().GetNamespaces(), namespace) {
		return false
	}
	subnets := row.GetScope().GetSubnets()
	addr, _ := netip.ParseAddr(ip) // no subnet contains an invalid address
	return len(subnets) == 0 || ip == "" || slices.ContainsFunc(subnets, func(text string) bool {
		subnet, err := netip.ParsePrefix(text)
		return err == nil && subnet.Contains(addr.Unmap())
	})
}

// checkMayHost rejects a claim outside the caller's scope.
func (t *tx) checkMayHost(namespace, ip string) *commandv1.Result {
	if t.work.MayHost(t.cmd.GetIdentity(), namespace, ip) {
		return nil
	}
	return withHint(errorf(commandv1.Code_CODE_PERMISSION_DENIED,
		"%s may not host a pod at %q in namespace %s", t.cmd.GetIdentity(), ip, namespace),
		"an operator can change that with the flags of `trivet admin identity allow`")
}

// withinScope returns w without the pods that the caller may not host, or nil if that
// removes all of them.
func (t *tx) withinScope(w *commandv1.WorkloadReport) *commandv1.WorkloadReport {
	outside := func(p *commandv1.Pod) bool { return !t.work.MayHost(t.cmd.GetIdentity(), w.GetNamespace(), p.GetIp()) }
	if outside(nil) {
		return nil
	}
	if slices.ContainsFunc(w.GetPods(), outside) {
		w = edit(w)
		w.Pods = slices.DeleteFunc(slices.Clone(w.Pods), outside)
		if len(w.Pods) == 0 {
			return nil
		}
	}
	return w
}

// evictClaims removes the agents and reported pods that an identity may no longer host.
func (t *tx) evictClaims(identity string) {
	var evicted []*commandv1.SessionRow
	for row := range t.work.SessionsOf(identity) {
		if a := row.GetAgent(); a != nil && !t.work.MayHost(identity, a.GetNamespace(), a.GetPodIp()) {
			evicted = append(evicted, row)
		}
	}
	t.removeSessions(evicted...)
	role, node := RoleOf(identity)
	if role != roleNode {
		return
	}
	for _, row := range slices.Collect(t.work.WorkloadsOn(node)) {
		if row.GetKubernetes() == nil {
			t.replacePods(row, slices.DeleteFunc(slices.Clone(row.GetPods()), func(p *commandv1.Pod) bool {
				return p.GetNode() == node && !t.work.MayHost(identity, row.GetNamespace(), p.GetIp())
			}))
		}
	}
}
