//go:build e2e

package proof

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const (
	kills = 20
	// burstSize is the number of concurrent connections opened right after a
	// failover.
	burstSize = 20
	// waitTimeout bounds the wait for the cluster to converge. It is far above the
	// time needed on an idle machine.
	waitTimeout = 60 * time.Second
)

// TestInterceptSurvivesLeaderKills repeatedly kills the leader during an intercept,
// covering every combination of leader and client's server. A second client, the
// witness, intercepts another port throughout.
func TestInterceptSurvivesLeaderKills(t *testing.T) {
	needs.Proof(t)
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	p := &failoverFixture{c: c, local: harness.StartLocal(t)}
	p.witness = c.Intercept(t, harness.InterceptOptions{
		Name: "witness", Port: harness.AdminPortName, LocalPort: p.local.Port, Context: harness.OtherClientContext,
	})
	for n := range kills {
		ok := t.Run(fmt.Sprintf("kill %d", n+1), func(t *testing.T) { p.runRound(t, n) })
		if !ok {
			break
		}
	}
	if renewed := p.witness.Events("renewed", 0); len(renewed) > 0 {
		t.Errorf("the witness lost its session: %+v", renewed)
	}
	if len(p.writes) < kills {
		t.Errorf("only %d of %d rounds passed", len(p.writes), kills)
	}
	t.Logf("%d kills; time to first acknowledged write: %s; time to first intercepted response: %s",
		len(p.writes), formatStats(p.writes), formatStats(p.connections))
}

// failoverFixture holds the state of TestInterceptSurvivesLeaderKills.
type failoverFixture struct {
	c       *harness.Cluster
	local   *harness.Nginx
	witness *harness.Intercept

	// writes and connections record the time from each kill to the first acknowledged
	// write and the first intercepted response.
	writes, connections []time.Duration
}

// runRound kills and restarts the leader once.
func (p *failoverFixture) runRound(t *testing.T, n int) {
	c := p.c
	leader, attach := n/3%3, n%3
	c.MakeLeader(t, leader)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: p.local.Port, Attach: attach})
	if got := i.Await(t, waitTimeout, "connected", 0).Address; got != c.Dev.Addresses[attach] {
		t.Fatalf("the client is attached to %s, want %s", got, c.Dev.Addresses[attach])
	}
	sessions := c.SessionIDs(t, leader)
	intercepts := p.checkIntercepts(t, i)

	load := harness.StartLoad(c.V4, c.V6)
	defer load.Stop()
	if err := load.Await(harness.Deadline(t, waitTimeout), burstSize, harness.Local, time.Time{}); err != nil {
		t.Fatal(err)
	}
	killed := time.Now()
	if err := c.Dev.Servers[leader].Kill(); err != nil {
		t.Fatal(err)
	}
	acked, err := c.Ops.FirstWrite(harness.Deadline(t, waitTimeout), leader)
	if err != nil {
		t.Fatal(err)
	}
	if err := harness.CheckBackend(harness.GetConcurrently(t.Context(), burstSize, c.V4, c.V6), harness.Local); err != nil {
		t.Errorf("burst after the first acknowledged write: %v", err)
	}
	if err := load.Await(harness.Deadline(t, waitTimeout), burstSize, harness.Local, acked); err != nil {
		t.Fatal(err)
	}
	responses := load.Stop()
	if err := harness.CheckBackend(harness.StartedAfter(responses, acked), harness.Local); err != nil {
		t.Errorf("load after the first acknowledged write: %v", err)
	}
	p.checkUnchanged(t, sessions, intercepts, i)

	c.Restart(t, leader)
	revision := c.WantSameState(t)
	p.checkUnchanged(t, sessions, intercepts, i)

	summary, first := summarizeOutage(responses, killed, acked)
	p.writes = append(p.writes, acked.Sub(killed))
	p.connections = append(p.connections, first.Sub(killed))
	t.Logf("killed %s, client on %s: first write after %s, first connection after %s; %s; equal at revision %d",
		c.Dev.Servers[leader].Name, c.Dev.Servers[attach].Name, formatMillis(acked.Sub(killed)), formatMillis(first.Sub(killed)), summary, revision)
	i.Interrupt(t)
}

// checkIntercepts checks that every running server lists exactly i and the witness,
// both active, and returns that list.
func (p *failoverFixture) checkIntercepts(t *testing.T, i *harness.Intercept) []harness.InterceptInfo {
	t.Helper()
	want := []string{i.ID, p.witness.ID}
	slices.Sort(want)
	var first []harness.InterceptInfo
	for _, s := range p.c.RunningServers() {
		name := p.c.Dev.Servers[s].Name
		got := p.c.Intercepts(t, s)
		var ids []string
		for _, x := range got {
			ids = append(ids, x.ID)
			if x.Disposition != "ACTIVE" || x.OwnerState != "PRESENT" {
				t.Errorf("%s lists %s as %s with owner %s, want ACTIVE and PRESENT", name, x.ID, x.Disposition, x.OwnerState)
			}
		}
		if diff := cmp.Diff(want, ids); diff != "" {
			t.Errorf("%s: intercepts mismatch (-want +got):\n%s", name, diff)
		}
		if first == nil {
			first = got
		}
		if diff := cmp.Diff(first, got); diff != "" {
			t.Errorf("%s disagrees with the first server (-first +this):\n%s", name, diff)
		}
	}
	return first
}

// checkUnchanged checks that every running server still lists the given sessions
// and intercepts.
func (p *failoverFixture) checkUnchanged(t *testing.T, sessions []string, intercepts []harness.InterceptInfo, i *harness.Intercept) {
	t.Helper()
	if diff := cmp.Diff(intercepts, p.checkIntercepts(t, i)); diff != "" {
		t.Errorf("intercepts changed (-before +after):\n%s", diff)
	}
	for _, s := range p.c.RunningServers() {
		if diff := cmp.Diff(sessions, p.c.SessionIDs(t, s)); diff != "" {
			t.Errorf("%s: sessions changed (-before +after):\n%s", p.c.Dev.Servers[s].Name, diff)
		}
	}
	if v := p.c.Admin.Get(t.Context()); v.Err != nil || v.Backend != harness.Local {
		t.Errorf("request to the witness's port: %v", v)
	}
}

// summarizeOutage describes the requests that overlapped the failover. It also
// returns when the local process first served a request sent after the kill.
func summarizeOutage(responses []harness.Response, killed, acked time.Time) (text string, first time.Time) {
	open, sent, lost, refused := 0, 0, 0, 0
	for _, v := range responses {
		bad := v.Err != nil || v.Backend != harness.Local
		switch {
		case v.Start.Before(killed) && v.End.After(killed):
			open++
			if bad {
				lost++
			}
		case v.Start.After(killed) && v.Start.Before(acked):
			sent++
			if bad {
				refused++
			}
		}
		if v.Start.After(killed) && !bad && (first.IsZero() || v.End.Before(first)) {
			first = v.End
		}
	}
	return fmt.Sprintf("failed requests: %d of %d in flight at the kill, %d of %d sent before the first write; max latency %s",
		lost, open, refused, sent, formatMillis(harness.MaxLatency(responses))), first
}

func formatMillis(d time.Duration) string {
	return fmt.Sprintf("%.1f ms", float64(d.Microseconds())/1000)
}

func formatStats(all []time.Duration) string {
	if len(all) == 0 {
		return "-"
	}
	s := slices.Sorted(slices.Values(all))
	return fmt.Sprintf("min %s, median %s, max %s", formatMillis(s[0]), formatMillis(s[len(s)/2]), formatMillis(s[len(s)-1]))
}
