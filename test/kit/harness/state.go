//go:build linux

package harness

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"trivet/client"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	processv1 "trivet/proto/trivet/process/v1"
	"trivet/proto/trivet/process/v1/processsvc"
	"trivet/test/kit/devtest"
	"trivet/test/kit/wait"
)

// listOutput is the JSON output of a list command.
type listOutput[T any] struct {
	Items []T `json:"items"`
}

// InterceptInfo is an intercept in "trivet list -o json".
type InterceptInfo struct {
	ID          string `json:"id"`
	Name        string `json:"name"`
	Client      string `json:"client"`
	Disposition string `json:"disposition"`
	OwnerState  string `json:"ownerState"`
	Message     string `json:"message"`
}

// Session is a session of a client or an agent.
type Session struct {
	ID       string
	Kind     string
	Name     string
	Attached []string
}

// Intercepts returns the intercepts listed by one server, sorted by ID.
func (c *Cluster) Intercepts(t testing.TB, server int) []InterceptInfo {
	t.Helper()
	r := c.Trivet(t, OperatorContext, "list", "-A", "--server", c.Dev.Addresses[server], "-o", "json")
	var out []InterceptInfo
	for _, w := range JSON[listOutput[struct{ Intercepts []InterceptInfo }]](t, r).Items {
		out = append(out, w.Intercepts...)
	}
	slices.SortFunc(out, func(a, b InterceptInfo) int { return cmp.Compare(a.ID, b.ID) })
	return slices.Compact(out) // that of a Service may cover several workloads
}

// Sessions returns the sessions listed by one server, sorted by ID.
func (c *Cluster) Sessions(t testing.TB, server int) []Session {
	t.Helper()
	operator := operatorsvc.NewOperatorClient(c.dialOperator(t, server))
	r, err := operator.ListSessions(Deadline(t, sameStateTimeout), new(operatorv1.ListSessionsRequest))
	if err != nil {
		t.Fatal(err)
	}
	var out []Session
	for _, s := range r.GetSessions() {
		out = append(out, Session{ID: s.GetId(), Kind: s.GetKind(), Name: s.GetName(), Attached: s.GetAttached()})
	}
	return out
}

// dialOperator returns a new pool for one server, which is closed when the test ends.
func (c *Cluster) dialOperator(t testing.TB, server int) *client.Pool {
	t.Helper()
	file, err := client.LoadFile(c.Dev.ContextFile)
	if err != nil {
		t.Fatal(err)
	}
	operator, err := file.Get(OperatorContext)
	if err != nil {
		t.Fatal(err)
	}
	operator.Servers, operator.Pinned = []string{c.Dev.Addresses[server]}, true
	pool, err := client.Dial(Deadline(t, sameStateTimeout), operator, client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { pool.Close() })
	return pool
}

// ContainerPIDs returns the processes that the node reports through Tricorder's contract.
func (c *Cluster) ContainerPIDs(t testing.TB) (pids []int, err error) {
	t.Helper()
	pool := c.dialOperator(t, c.RunningServers()[0])
	stream, err := processsvc.NewProcessesClient(pool).List(Deadline(t, sameStateTimeout), &processv1.ListRequest{Node: NodeName})
	if err != nil {
		return nil, err
	}
	err = listing.ForEachMessage(stream, func(r *processv1.ListResponse) error {
		for _, container := range r.GetContainers() {
			for _, p := range container.GetProcList() {
				pids = append(pids, int(p.GetId()))
			}
		}
		return nil
	})
	return pids, err
}

// SessionIDs is like Sessions but returns only the IDs.
func (c *Cluster) SessionIDs(t testing.TB, server int) []string {
	t.Helper()
	var out []string
	for _, s := range c.Sessions(t, server) {
		out = append(out, s.ID)
	}
	return out
}

const (
	// sameStateTimeout bounds the wait for servers to reach the same revision.
	sameStateTimeout = 20 * time.Second
	// transferTimeout bounds a leadership transfer, including retries.
	transferTimeout = 30 * time.Second
)

// WantSameState fails the test unless all running servers converge to the same
// state.
func (c *Cluster) WantSameState(t testing.TB) (revision uint64) {
	t.Helper()
	revision, err := c.Ops.SameState(Deadline(t, sameStateTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return revision
}

// Leader waits for a leader and returns its index.
func (c *Cluster) Leader(t testing.TB) int {
	t.Helper()
	leader, err := c.Ops.Leader(Deadline(t, sameStateTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return leader
}

// MakeLeader transfers leadership to the given server through the CLI.
func (c *Cluster) MakeLeader(t testing.TB, server int) {
	t.Helper()
	wait.For(t, transferTimeout, "leadership is transferred", func() error {
		leader := c.Leader(t)
		if leader == server {
			return nil
		}
		r := c.Trivet(t, OperatorContext, "admin", "server", "transfer", c.Dev.Servers[server].Name)
		return fmt.Errorf("leader is %s; transfer: exit %d, %s", c.Dev.Servers[leader].Name, r.Code, r.Err)
	})
}

// AwaitCarriers waits until the node has a carrier and the given server relays one.
func (c *Cluster) AwaitCarriers(t testing.TB, server int) {
	t.Helper()
	c.awaitAnyNodeCarrier(t)
	hasCarrier := func(perServer []float64) bool { return perServer[server] > 0 }
	c.awaitRelayedCarriers(t, "carriers through "+c.Dev.Servers[server].Name, hasCarrier)
}

// AwaitDirect waits until the node has a carrier and no server relays any.
func (c *Cluster) AwaitDirect(t testing.TB) {
	t.Helper()
	c.awaitAnyNodeCarrier(t)
	c.AwaitNoCarriers(t)
}

func (c *Cluster) awaitAnyNodeCarrier(t testing.TB) {
	t.Helper()
	c.awaitNodeCarrierCount(t, func(n float64) bool { return n > 0 })
}

// AwaitNodeCarriers waits until the node has exactly want carriers.
func (c *Cluster) AwaitNodeCarriers(t testing.TB, want int) {
	t.Helper()
	c.awaitNodeCarrierCount(t, func(n float64) bool { return int(n) == want })
}

func (c *Cluster) awaitNodeCarrierCount(t testing.TB, cond func(float64) bool) {
	t.Helper()
	wait.For(t, startTimeout, "carriers at the node", func() error {
		n, err := devtest.Metric(t.Context(), c.Node.Process, "trivet_node_carriers")
		if err == nil && !cond(n) {
			err = fmt.Errorf("node has %g carriers", n)
		}
		return err
	})
}

// AwaitNoCarriers waits until no server relays a carrier.
func (c *Cluster) AwaitNoCarriers(t testing.TB) {
	t.Helper()
	c.awaitRelayedCarriers(t, "no carriers", func(perServer []float64) bool { return slices.Max(perServer) == 0 })
}

func (c *Cluster) awaitRelayedCarriers(t testing.TB, desc string, cond func(perServer []float64) bool) {
	t.Helper()
	ctx := Deadline(t, startTimeout)
	wait.For(t, startTimeout, desc, func() error {
		perServer, err := c.Carriers(ctx)
		if err == nil && !cond(perServer) {
			err = fmt.Errorf("carriers per server: %v", perServer)
		}
		return err
	})
}

// Carriers returns the number of carriers relayed by each server.
func (c *Cluster) Carriers(ctx context.Context) ([]float64, error) {
	perServer := make([]float64, len(c.Dev.Servers))
	for i := range perServer {
		var err error
		perServer[i], err = devtest.Metric(ctx, c.Dev.Servers[i], "trivet_relay_streams")
		if err != nil {
			return nil, err
		}
	}
	return perServer, nil
}

// RunningServers returns the indexes of the running servers.
func (c *Cluster) RunningServers() []int {
	var out []int
	for i, p := range c.Dev.Servers {
		if p.Running() {
			out = append(out, i)
		}
	}
	return out
}
