//go:build e2e

package proof

import (
	"os"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

// relayRounds returns the number of rounds per failure mode. TRIVET_ROUNDS
// overrides it.
func relayRounds() int {
	if n, err := strconv.Atoi(os.Getenv("TRIVET_ROUNDS")); err == nil {
		return n
	}
	return 30
}

const (
	relayStreams = 64
	relaySize    = 4 << 20
)

// A pathFailure breaks the path of a carrier and later repairs it.
type pathFailure struct {
	name string
	// leader makes the relay the Raft leader first. direct breaks the direct path
	// instead of a relay.
	leader, direct bool
	inject         func(t *testing.T, c *harness.Cluster, server int)
	heal           func(t *testing.T, c *harness.Cluster, server int)
}

func signalServer(sig syscall.Signal) func(*testing.T, *harness.Cluster, int) {
	return func(t *testing.T, c *harness.Cluster, server int) {
		t.Helper()
		if err := c.Dev.Servers[server].Signal(sig); err != nil {
			t.Fatal(err)
		}
	}
}

func killServer(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	if err := c.Dev.Servers[server].Kill(); err != nil {
		t.Fatal(err)
	}
}

func restartServer(t *testing.T, c *harness.Cluster, server int) { t.Helper(); c.Restart(t, server) }

func blockServer(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	harness.BlockPort(t, c.Dev.Addresses[server])
}

func unblockServer(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	harness.UnblockPort(t, c.Dev.Addresses[server])
}

var pathFailures = []pathFailure{
	{name: "killed", inject: killServer, heal: restartServer},
	{name: "stopped", inject: signalServer(syscall.SIGSTOP), heal: signalServer(syscall.SIGCONT)},
	{name: "partitioned", inject: blockServer, heal: unblockServer},
	{name: "leader killed", leader: true, inject: killServer, heal: restartServer},
	{name: "direct path blocked", direct: true, inject: func(t *testing.T, c *harness.Cluster, _ int) {
		t.Helper()
		harness.BlockPort(t, c.DirectAddr)
	}, heal: func(t *testing.T, c *harness.Cluster, _ int) {
		t.Helper()
		harness.UnblockPort(t, c.DirectAddr)
	}},
}

// TestConnectionsSurviveRelayLoss breaks the path of 64 running transfers and
// checks that all of them complete intact.
func TestConnectionsSurviveRelayLoss(t *testing.T) {
	needs.Proof(t)
	c := harness.Start(t)
	echo := harness.StartEcho(t)
	for _, l := range pathFailures {
		t.Run(l.name, func(t *testing.T) {
			var stalls []time.Duration
			for n := range relayRounds() {
				got, err := relayRound(t, c, l, n%len(c.Dev.Servers), echo)
				if err != nil {
					t.Fatalf("round %d: %v", n+1, err)
				}
				stalls = append(stalls, got...)
			}
			slices.Sort(stalls)
			t.Logf("%d rounds of %d transfers: longest stall median %s, p99 %s, max %s",
				relayRounds(), relayStreams, formatMillis(stalls[len(stalls)/2]), formatMillis(stalls[len(stalls)*99/100]), formatMillis(stalls[len(stalls)-1]))
		})
	}
}

func relayRound(t *testing.T, c *harness.Cluster, l pathFailure, server, echo int) ([]time.Duration, error) {
	t.Helper()
	if l.leader {
		c.MakeLeader(t, server)
	} else {
		c.MakeLeader(t, (server+1)%len(c.Dev.Servers))
	}
	c.AwaitNoCarriers(t)
	path := "relay"
	if l.direct {
		path = "auto"
	}
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: echo, Attach: server, Args: []string{"--via", path}})
	i.Await(t, waitTimeout, "active", 0)
	defer i.Interrupt(t)
	ctx := harness.Deadline(t, 3*waitTimeout)
	if l.direct {
		c.AwaitDirect(t)
	} else {
		c.AwaitCarriers(t, server)
	}
	x := harness.StartTransfers(ctx, relayStreams, relaySize, c.V4, c.V6)
	if err := x.AwaitStarted(ctx); err != nil {
		return nil, err
	}
	perServer, err := c.Carriers(ctx)
	if err != nil {
		return nil, err
	}
	t.Logf("carriers per server: %v; client attached to server %d", perServer, server)
	l.inject(t, c, server)
	stalls, err := x.Wait()
	l.heal(t, c, server)
	if err := c.Dev.WaitReady(harness.Deadline(t, waitTimeout), server); err != nil {
		return nil, err
	}
	return stalls, err
}
