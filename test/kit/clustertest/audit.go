//go:build linux

package clustertest

import (
	"encoding/json"
	"slices"
	"sync"

	"trivet/cluster/audit"
)

// An auditLog collects the audit events of all servers.
type auditLog struct {
	mu     sync.Mutex
	events []audit.Event // guarded by mu
}

func (l *auditLog) Write(line []byte) (int, error) {
	var e audit.Event
	err := json.Unmarshal(line, &e)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, e)
	return len(line), err
}

// Audit returns the events that the servers have logged, also before their restarts.
func (c *Cluster) Audit() []audit.Event {
	c.audit.mu.Lock()
	defer c.audit.mu.Unlock()
	return slices.Clone(c.audit.events)
}
