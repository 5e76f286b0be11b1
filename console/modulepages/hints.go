package modulepages

import (
	"maps"
	"slices"
	"sync"
	"time"

	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
	"trivet/internal/rows/histogram"
	"trivet/internal/rows/stackprof"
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

// A hintCache holds the choices that the pages offer the user: names for the filter fields, and the tabs
// that suit a module. A missing hint disables no feature, so failures are not reported.
type hintCache struct {
	mu      sync.Mutex
	names   map[string][]string // by field; replaced, never modified
	updated time.Time
	columns map[string]rows.Columns // by table
	learned time.Time               // of columns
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

// learnColumns records the columns of the modules in a snapshot.
func (c *hintCache) learnColumns(s *rows.Snapshot) {
	columns := make(map[string]rows.Columns)
	for _, module := range s.Modules() {
		columns[module], _ = s.Columns(module)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.columns, c.learned = columns, time.Now()
}

// moduleTabs says which views can show a module's rows.
type moduleTabs struct {
	Histograms, Profile bool
	// Module is the table's module, and Tables lists the tables that it has besides.
	Module string
	Tables []string
}

// learnTables asks the nodes for the tables of the page's module, unless it has done so
// recently or the module is built in.
func (c *hintCache) learnTables(r *console.Request) {
	module := rowset.ModuleOf(r.PathValue("name"))
	c.mu.Lock()
	known := time.Since(c.learned) < namesLifetime || module == "" || r.PathValue("namespace") != "" || slices.Contains(modules.Names(), module)
	if !known {
		c.learned = time.Now() // a failure is not retried at once
	}
	c.mu.Unlock()
	if known {
		return
	}
	if snapshot, err := newReader(r, "list tables").Snapshot(r.Context(), rows.Scope{Partial: true}); err == nil {
		defer snapshot.Close()
		c.learnColumns(snapshot)
	}
}

// chooseTabs offers all views until the module's columns are known. Only the nodes know the columns
// of a module that is not built in.
func (c *hintCache) chooseTabs(module string) moduleTabs {
	c.mu.Lock()
	columns, tables := c.columns[module], slices.Sorted(maps.Keys(c.columns))
	c.mu.Unlock()
	bundles, _ := loadBuiltins()
	for _, b := range bundles {
		if columns == nil && b.Manifest.Name == module {
			columns = b.Manifest.Schema()
		}
	}
	owner := rowset.ModuleOf(module)
	tables = slices.DeleteFunc(tables, func(table string) bool { return table == module || rowset.ModuleOf(table) != owner })
	return moduleTabs{columns == nil || histogram.Supports(columns), columns == nil || stackprof.Supports(columns), owner, tables}
}
