//go:build linux

package integrity

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/health"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Gate wraps the replica for request handlers and blocks them while the local
// state is not safe to use.
type Gate struct {
	engine.Replica
	Monitor *Monitor
}

// ReadRevision fails while the state has diverged.
func (g Gate) ReadRevision(ctx context.Context) (uint64, error) {
	if err := g.Monitor.Err(); err != nil {
		return 0, err
	}
	return g.Replica.ReadRevision(ctx)
}

// Propose returns replica.ErrNotLeader, which the engine retries, while the state
// has diverged or the cluster is uninitialized. InitCluster sets the key for
// payload hashes, so an earlier write could not be deduplicated.
func (g Gate) Propose(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
	if g.Monitor.Diverged() || g.Monitor.cfg.History.Root().Meta().GetClusterId() == "" {
		return nil, replica.ErrNotLeader
	}
	return g.Replica.Propose(ctx, cmds)
}

// Err returns an Unavailable error while the local state has diverged.
func (m *Monitor) Err() error {
	if !m.Diverged() {
		return nil
	}
	return errs.Errorf(codes.Unavailable, "this server's state diverged from the majority and is being repaired").
		WithHint("use another server")
}

// Check reports the latest comparison as a health check.
func (m *Monitor) Check() health.Check {
	st := m.Status()
	c := health.Check{Name: "digest", Level: health.Warning, Message: st.Detail}
	switch {
	case st.Diverged:
		c.Level, c.Message = health.Critical, "this server's state diverged from the majority"
		c.Hint = "repair is automatic; if it does not finish, replace the server and keep its data directory for analysis"
	case st.Disputed:
		c.Level = health.Critical
		c.Hint = "no digest has a majority; start all servers, and if that does not help, report it with the servers' logs"
	case st.Detail != "":
		c.Hint = "check the health of the other servers"
	case st.Compared == 0:
		c.Level, c.Message, c.Skipped = health.OK, "not compared yet", true
	default:
		c.Level, c.Message = health.OK, fmt.Sprintf("matches the majority at revision %d", st.Compared)
	}
	return c
}
