//go:build e2e

package chaos_test

import (
	"testing"
	"time"

	"trivet/test/chaos"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

// mustPass performs a run with a random seed. A failed run keeps its directory.
func mustPass(t *testing.T, o chaos.Options, tags ...string) {
	t.Helper()
	needs.Machine(t)
	if err := o.Suite.CheckSupported(); err != nil {
		t.Skipf("SKIP reason: %v", err)
	}
	// The events of a system run are signals to this process, which another run would record too.
	if o.Suite != chaos.System {
		t.Parallel()
	}
	o.Exe, o.Progress = harness.Binary(t, tags...), t.Output()
	res, err := chaos.Execute(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	res.Text(t.Output(), "")
	if !res.Passed() {
		t.Fail()
	}
}

// TestSmoke injects three of the main faults, and one other.
func TestSmoke(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.Raft, Duration: 12 * time.Second, Faults: []string{"kill", "freeze", "partition", "loss"}})
}

// TestOperate performs each procedure once.
func TestOperate(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.Operate, Duration: time.Second})
}

// TestStrike strikes a snapshot's transfer and a restore. The bound of an outage allows for a busy machine.
func TestStrike(t *testing.T) {
	mustPass(t, chaos.Options{Suite: chaos.Strike, Strikes: 2, Clusters: 2, Faults: []string{"snapshot", "restore"}, MaxOutage: 30 * time.Second})
}

// TestSystem is a one-minute run of the whole system, with a lasting fault of a server, a
// node and a client.
func TestSystem(t *testing.T) {
	needs.Proof(t)
	mustPass(t, chaos.Options{Suite: chaos.System, Duration: 45 * time.Second, Faults: []string{"server-lost", "node-dead", "client-denied"}})
}

// TestWrongClock lets a server with a wrong clock lead the whole system.
func TestWrongClock(t *testing.T) {
	needs.Proof(t)
	mustPass(t, chaos.Options{Suite: chaos.System, Duration: time.Second, Faults: []string{"clock-leader"}}, chaos.Tags)
}
