package harness

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"trivet/test/wait"
)

// listed is the shape of lists in JSON.
type listed[T any] struct {
	Items []T `json:"items"`
}

// InterceptInfo is an intercept as `trivet intercept list -o json` shows it.
type InterceptInfo struct {
	ID          string `json:"id"`
	Name        string `json:"name"`
	Client      string `json:"client"`
	Disposition string `json:"disposition"`
	OwnerState  string `json:"ownerState"`
	Message     string `json:"message"`
}

// Session is a session as `trivet session list -o json` shows it.
type Session struct {
	ID       string   `json:"id"`
	Kind     string   `json:"kind"`
	Name     string   `json:"name"`
	Attached []string `json:"attached"`
}

// Intercepts asks one server, by its place among them, for all intercepts.
func (c *Cluster) Intercepts(t testing.TB, server int) []InterceptInfo {
	t.Helper()
	r := c.Trivet(t, OperatorContext, "intercept", "list", "--server", c.Dev.Addresses[server], "-o", "json")
	out := JSON[listed[InterceptInfo]](t, r).Items
	slices.SortFunc(out, func(a, b InterceptInfo) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// Sessions asks one server for all sessions, ordered by id.
func (c *Cluster) Sessions(t testing.TB, server int) []Session {
	t.Helper()
	r := c.Trivet(t, OperatorContext, "session", "list", "--server", c.Dev.Addresses[server], "-o", "json")
	out := JSON[listed[Session]](t, r).Items
	slices.SortFunc(out, func(a, b Session) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// SessionIDs are the ids of all sessions that a server knows.
func (c *Cluster) SessionIDs(t testing.TB, server int) []string {
	t.Helper()
	var out []string
	for _, s := range c.Sessions(t, server) {
		out = append(out, s.ID)
	}
	return out
}

const (
	// sameStateTimeout is how long servers may take to come to one revision.
	sameStateTimeout = 20 * time.Second
	// leadTimeout is how long it may take until a given server leads.
	leadTimeout = 30 * time.Second
)

// WantSameState ends the test unless all running servers come to hold the same
// state.
func (c *Cluster) WantSameState(t testing.TB) (revision uint64) {
	t.Helper()
	revision, err := c.Ops.SameState(Deadline(t, sameStateTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return revision
}

// Leader is the leader's place among the servers.
func (c *Cluster) Leader(t testing.TB) int {
	t.Helper()
	leader, err := c.Ops.Leader(Deadline(t, sameStateTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return leader
}

// MakeLeader makes a server the leader, as an operator would.
func (c *Cluster) MakeLeader(t testing.TB, server int) {
	t.Helper()
	wait.For(t, leadTimeout, "the server leads", func() error {
		leader := c.Leader(t)
		if leader == server {
			return nil
		}
		r := c.Trivet(t, OperatorContext, "operator", "raft", "transfer-leadership", "--to", c.Dev.Servers[server].Name)
		return fmt.Errorf("%s led; transfer: exit %d, %s", c.Dev.Servers[leader].Name, r.Code, r.Err)
	})
}

// AwaitCarriers waits until native carriers go through a server, and the node can
// use some.
func (c *Cluster) AwaitCarriers(t testing.TB, server int) {
	t.Helper()
	c.awaitNode(t)
	c.awaitCarriers(t, "carriers through "+c.Dev.Servers[server].Name, func(through []float64) bool { return through[server] > 0 })
}

// AwaitDirect waits until the node has carriers, none of which goes through a server.
func (c *Cluster) AwaitDirect(t testing.TB) {
	t.Helper()
	c.awaitNode(t)
	c.AwaitNoCarriers(t)
}

func (c *Cluster) awaitNode(t testing.TB) {
	t.Helper()
	c.awaitAtNode(t, func(n float64) bool { return n > 0 })
}

// AwaitNodeCarriers waits until the node has so many carriers.
func (c *Cluster) AwaitNodeCarriers(t testing.TB, want int) {
	t.Helper()
	c.awaitAtNode(t, func(n float64) bool { return int(n) == want })
}

func (c *Cluster) awaitAtNode(t testing.TB, enough func(float64) bool) {
	t.Helper()
	wait.For(t, startTimeout, "carriers at the node", func() error {
		n, err := c.Node.Metric(t.Context(), "trivet_node_carriers")
		if err == nil && !enough(n) {
			err = fmt.Errorf("there are %g", n)
		}
		return err
	})
}

// AwaitNoCarriers waits until those of clients that have ended are gone.
func (c *Cluster) AwaitNoCarriers(t testing.TB) {
	t.Helper()
	c.awaitCarriers(t, "no carriers", func(through []float64) bool { return slices.Max(through) == 0 })
}

func (c *Cluster) awaitCarriers(t testing.TB, what string, wanted func(through []float64) bool) {
	t.Helper()
	ctx := Deadline(t, startTimeout)
	wait.For(t, startTimeout, what, func() error {
		through, err := c.Carriers(ctx)
		if err == nil && !wanted(through) {
			err = fmt.Errorf("there are %v", through)
		}
		return err
	})
}

// Carriers is how many native carriers go through each server.
func (c *Cluster) Carriers(ctx context.Context) ([]float64, error) {
	through := make([]float64, len(c.Dev.Servers))
	for i := range through {
		var err error
		if through[i], err = c.Dev.Metric(ctx, i, "trivet_relay_streams"); err != nil {
			return nil, err
		}
	}
	return through, nil
}

// RunningServers are the places of the servers that run.
func (c *Cluster) RunningServers() []int {
	var out []int
	for i, p := range c.Dev.Servers {
		if p.Running() {
			out = append(out, i)
		}
	}
	return out
}
