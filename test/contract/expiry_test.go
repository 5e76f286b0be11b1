package contract

import (
	"errors"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/actors"
	"trivet/cluster"
	"trivet/cluster/clustertest"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/harness"
)

// TestPeriods holds the released periods to the contract. That a session lives for
// its period, to the tick, is tested in virtual time where they are measured.
func TestPeriods(t *testing.T) {
	l := actors.DefaultLimits()
	for name, p := range map[string][2]time.Duration{
		"a newer agent's":  {l.AgentPeriod, 70 * time.Second},
		"an older agent's": {l.OlderAgentPeriod, 15 * time.Second},
		"a client's":       {l.ClientPeriod, 24 * time.Hour},
	} {
		if p[0] != p[1] {
			t.Errorf("%s is %s, want %s", name, p[0], p[1])
		}
	}
}

// TestExpiry: each kind of session ends by a period of its own, which no flag of a
// server sets; so this server runs in the test, with one period short and the
// others long.
func TestExpiry(t *testing.T) {
	const short, long = 500 * time.Millisecond, time.Hour
	for _, gone := range []string{"older", "newer", "client"} {
		t.Run(gone, func(t *testing.T) {
			t.Parallel()
			period := func(kind string) time.Duration {
				if kind == gone {
					return short
				}
				return long
			}
			c := clustertest.Start(t, 1, func(c *cluster.Config) {
				c.Compat = cluster.Compat{Listen: "127.0.0.1:0", Clients: true, Agents: true, Namespaces: []string{"*"}}
				c.Limits = actors.DefaultLimits()
				c.Limits.Tick = 50 * time.Millisecond
				c.Limits.OlderAgentPeriod, c.Limits.AgentPeriod, c.Limits.ClientPeriod = period("older"), period("newer"), period("client")
				c.Limits.EndedAgentPeriod = long
			})
			cc, err := grpc.NewClient(c.Servers[0].Server.Ports().Compat.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { cc.Close() })
			s := &site{T: t, ctx: harness.Deadline(t, patience), ns: "default"}
			s.client = managersvc.NewManagerClient(cc)
			s.node = s.client
			sessions := map[string]*manager.SessionInfo{"client": s.arrive(), "newer": s.arriveAgent(s.newerAgent("db", 0))}
			if gone != "newer" {
				// It has shown its age once it waits for requests to dial.
				sessions["older"] = s.arriveAgent(s.olderAgent("web", 0))
				s.present(s.node, sessions["older"])
			}
			// Its watch ends with it; one that comes too late finds it gone.
			watch, err := s.client.WatchIntercepts(s.ctx, sessions[gone])
			for err == nil {
				_, err = watch.Recv()
			}
			if !errors.Is(err, io.EOF) {
				s.wantsCode(err, codes.NotFound)
			}
			for kind, sess := range sessions {
				_, err := s.client.Remain(s.ctx, &manager.RemainRequest{Session: sess})
				if kind == gone {
					s.wants(err, codes.NotFound, "Session %q not found", sess.GetSessionId())
				} else if err != nil {
					t.Errorf("%s: %v", kind, err)
				}
			}
		})
	}
}
