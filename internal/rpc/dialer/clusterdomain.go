package dialer

import (
	"slices"
	"strings"
)

// qualify completes a name of the form SERVICE.NAMESPACE.svc with the cluster's domain, if the
// search list in resolvConf is that of a pod. The list alone would do so only after two failed lookups.
func qualify(name, resolvConf string) string {
	if !strings.HasSuffix(name, ".svc") {
		return name
	}
	var search []string
	for line := range strings.Lines(resolvConf) {
		if fields := strings.Fields(line); len(fields) > 0 && fields[0] == "search" {
			search = fields[1:]
		}
	}
	for _, entry := range search {
		// The first entry, NAMESPACE.svc.DOMAIN, looks the same if the namespace is called svc.
		if domain, ok := strings.CutPrefix(entry, "svc."); ok && slices.Contains(search, domain) && !strings.HasPrefix(domain, "svc.") {
			return name + "." + strings.TrimSuffix(domain, ".") + "."
		}
	}
	return name
}
