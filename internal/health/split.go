package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

const (
	// Split is the name of the check that finds more than one cluster.
	Split = "split"
	// RepairSplit is its hint for clusters of different origins. Each may have writes that no other has.
	RepairSplit = "save a snapshot of each cluster with --server, and choose the one to keep; " +
		"see docs/guides/runbook.md#there-are-several-clusters"
)

// Clusters groups servers by their origin. The zero value is ready to use.
type Clusters struct{ byOrigin map[string][]string }

// Add adds a server, unless its origin is not known.
func (c *Clusters) Add(origin, name, address string) {
	if origin == "" {
		return
	}
	if c.byOrigin == nil {
		c.byOrigin = make(map[string][]string)
	}
	c.byOrigin[origin] = append(c.byOrigin[origin], name+" at "+address)
}

// AreSeparate reports whether there is more than one cluster.
func (c *Clusters) AreSeparate() bool { return len(c.byOrigin) > 1 }

// String names the servers of each cluster.
func (c *Clusters) String() string {
	var clusters []string
	for servers := range maps.Values(c.byOrigin) {
		clusters = append(clusters, strings.Join(servers, " and "))
	}
	slices.Sort(clusters)
	return fmt.Sprintf("the servers form %d separate clusters: %s", len(clusters), strings.Join(clusters, "; "))
}
