package modulepages

import (
	"slices"
	"sync"
	"time"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// namesLifetime is how long the suggested names are reused.
	namesLifetime = time.Minute
	// maxNames limits the suggestions of one field.
	maxNames = 300
)

// A hintCache holds the names that the filter fields offer. A missing name disables no feature,
// so failures are not reported.
type hintCache struct {
	mu      sync.Mutex
	names   map[string][]string // by field; replaced, never modified
	updated time.Time
}

// updateNames lists the namespaces, workloads and nodes, unless it has done so recently.
func (c *hintCache) updateNames(r *console.Request) {
	c.mu.Lock()
	fresh := time.Since(c.updated) < namesLifetime
	c.mu.Unlock()
	if fresh {
		return
	}
	nodes, _, _ := listing.Nodes(r.Context(), operatorsvc.NewOperatorClient(r.Pool))
	names := map[string][]string{"node": render.Map(nodes, (*operatorv1.Node).GetName)}
	if !r.Can("debug") { // the cluster would log a denial
		workloads, _ := console.ListWorkloads(r, "")
		names["namespace"] = render.Map(workloads, (*console.Workload).GetNamespace)
		names["workload"] = render.Map(workloads, (*console.Workload).GetName)
	}
	for field, list := range names {
		list = slices.Compact(slices.Sorted(slices.Values(list)))
		names[field] = list[:min(len(list), maxNames)]
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.names, c.updated = names, time.Now()
}

// suggest returns the values to offer for a field.
func (c *hintCache) suggest(field string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.names[field]
}
