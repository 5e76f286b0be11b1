package proof

import (
	"os"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"trivet/test/harness"
)

// relayRounds is how often each kind of loss is gone through; TRIVET_ROUNDS
// changes it.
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

// loss is how a server that relays is lost, and comes back.
type loss struct {
	name string
	// leads: it is the leader, too. direct: it is not a server that is lost, but the
	// way past the servers.
	leads, direct bool
	begin         func(t *testing.T, c *harness.Cluster, server int)
	end           func(t *testing.T, c *harness.Cluster, server int)
}

func signal(sig syscall.Signal) func(*testing.T, *harness.Cluster, int) {
	return func(t *testing.T, c *harness.Cluster, server int) {
		t.Helper()
		if err := c.Dev.Servers[server].Signal(sig); err != nil {
			t.Fatal(err)
		}
	}
}

func killed(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	if err := c.Dev.Servers[server].Kill(); err != nil {
		t.Fatal(err)
	}
}

func started(t *testing.T, c *harness.Cluster, server int) { t.Helper(); c.Restart(t, server) }

func cutOff(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	harness.BlockPort(t, c.Dev.Addresses[server])
}

func joined(t *testing.T, c *harness.Cluster, server int) {
	t.Helper()
	harness.UnblockPort(t, c.Dev.Addresses[server])
}

var losses = []loss{
	{name: "killed", begin: killed, end: started},
	{name: "stopped", begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT)},
	{name: "cut off", begin: cutOff, end: joined},
	{name: "killed, being the leader", leads: true, begin: killed, end: started},
	{name: "cut off from the node itself", direct: true, begin: func(t *testing.T, c *harness.Cluster, _ int) {
		t.Helper()
		harness.BlockPort(t, c.DirectAddr)
	}, end: func(t *testing.T, c *harness.Cluster, _ int) {
		t.Helper()
		harness.UnblockPort(t, c.DirectAddr)
	}},
}

// TestConnectionsOutliveTheirRelay: 64 transfers go through one server, which is
// lost in the middle of them. All of them finish, and no byte is wrong.
func TestConnectionsOutliveTheirRelay(t *testing.T) {
	requireProof(t)
	c := harness.Start(t)
	echo := harness.StartEcho(t)
	for _, l := range losses {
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
			t.Logf("%d rounds of %d transfers: the longest wait of each for its next bytes had the median %s, p99 %s, maximum %s",
				relayRounds(), relayStreams, ms(stalls[len(stalls)/2]), ms(stalls[len(stalls)*99/100]), ms(stalls[len(stalls)-1]))
		})
	}
}

func relayRound(t *testing.T, c *harness.Cluster, l loss, server, echo int) ([]time.Duration, error) {
	t.Helper()
	if l.leads {
		c.MakeLeader(t, server)
	} else {
		c.MakeLeader(t, (server+1)%len(c.Dev.Servers))
	}
	c.AwaitNoCarriers(t)
	path := "relay"
	if l.direct {
		path = "auto"
	}
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: echo, Attach: server, Args: []string{"--path", path}})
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
	through, err := c.Carriers(ctx)
	if err != nil {
		return nil, err
	}
	t.Logf("carriers through each server: %v; server %d is lost, or the direct way", through, server)
	l.begin(t, c, server)
	stalls, err := x.Wait()
	l.end(t, c, server)
	if err := c.Dev.WaitReady(harness.Deadline(t, waitTimeout), server); err != nil {
		return nil, err
	}
	return stalls, err
}
