package diagnosis

import (
	"slices"
	"strings"
)

// KindDNS names a resolver that fails, or a workload that looks up a name that does not exist.
const KindDNS Kind = "dns"

var _ = register(rule{kind: KindDNS, rank: 140, onLink: (*diagnosis).findBadLookups})

func (d *diagnosis) findBadLookups(t *trouble) *finding {
	if !t.bad.mostly(point.isLookup) {
		return nil
	}
	// The others are the same name with search domains.
	name := nameOf(slices.MinFunc(t.bad, func(a, b point) int { return len(nameOf(a)) - len(nameOf(b)) }))
	var f *finding
	switch resolver := d.name(t.peer); {
	case t.bad.mostly(point.isRejected):
		f = newFinding(KindDNS, t.self, "%s looks up %s, which does not exist", d.name(t.self), name)
		f.isPlain = true
		return f
	case t.bad.mostly(point.lacksAnswer):
		f = newFinding(KindDNS, t.peer, "%s does not answer", resolver)
	case t.bad.mostly(point.isGood):
		f = newFinding(KindDNS, t.peer, "%s is slow", resolver)
	default:
		f = newFinding(KindDNS, t.peer, "%s fails lookups, such as that of %s", resolver, name)
	}
	if t.peer == ClusterDNS {
		f.Next = []Command{{[]string{"kubectl", "get", "pods", "-l", "k8s-app=kube-dns"}, "kube-system"}}
	}
	return f
}

// ignoreSearches marks the lookups as good that only try a search domain on the way to a name that exists.
func ignoreSearches(all points) {
	exists := setOf(all.where(func(p point) bool { return p.route.Protocol == "dns" && p.isGood() }), func(p point) string { return p.route.Name })
	isSearchFor := func(tried, found string) bool {
		// A name outside the cluster is tried last by itself, and one inside ends in the cluster's domain.
		t, f := strings.Split(tried, "."), strings.Split(found, ".")
		return strings.HasPrefix(tried, found+".") || (t[0] == f[0] && slices.Equal(t[max(len(t)-2, 0):], f[max(len(f)-2, 0):]))
	}
	searches := make(map[*route]bool)
	for r := range setOf(all.where(func(p point) bool { return p.series.Status == "NXDOMAIN" }), routeOf) {
		for found := range exists {
			searches[r] = searches[r] || (!exists[r.Name] && isSearchFor(r.Name, found))
		}
	}
	for i, p := range all {
		if p.outcome == Rejected && searches[p.route] {
			all[i].outcome = Succeeded
		}
	}
}
