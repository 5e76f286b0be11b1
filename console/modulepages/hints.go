package modulepages

import (
	"slices"
	"sync"
	"time"

	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/modules"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/rowset"
)

const (
	// namesLifetime is how long the suggested names are reused.
	namesLifetime = time.Minute
	// maxNames limits the suggestions of one field.
	maxNames = 300
)

// A hintCache holds the choices that the pages offer the user: names for the filter fields, and the tables
// of each module. A missing hint disables no feature, so failures are not reported.
type hintCache struct {
	mu      sync.Mutex
	names   map[string][]string // by field; replaced, never modified
	updated time.Time
	tables  []string  // replaced, never modified
	learned time.Time // of tables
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

// setTables records the tables in a snapshot.
func (c *hintCache) setTables(s *rows.Snapshot) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tables, c.learned = s.Modules(), time.Now()
}

// learnTables asks the nodes for the tables of the page's module, unless it has done so
// recently or the module is built in.
func (c *hintCache) learnTables(r *console.Request) {
	module := rowset.ModuleOf(r.PathValue("name"))
	c.mu.Lock()
	known := time.Since(c.learned) < namesLifetime || module == "" || slices.Contains(modules.Names(), module)
	if !known {
		c.learned = time.Now() // a failure is not retried at once
	}
	c.mu.Unlock()
	if known {
		return
	}
	if snapshot, err := newReader(r, "list tables").Snapshot(r.Context(), rows.Scope{Partial: true}); err == nil {
		defer snapshot.Close()
		c.setTables(snapshot)
	}
}

// listOtherTables returns the other tables of a table's module.
func (c *hintCache) listOtherTables(table string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.tables), func(other string) bool {
		return other == table || rowset.ModuleOf(other) != rowset.ModuleOf(table)
	})
}
